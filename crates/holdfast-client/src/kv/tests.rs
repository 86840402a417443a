//! Tests of failover when an endpoint shuts down, refuses a stream or cancels it.

use super::*;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::Routes;
use tonic::transport::Server;

/// Long enough for any pause of the process, since these tests use real sockets.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a server that implements no RPCs. Returns its address, its shutdown trigger and its task.
#[expect(clippy::disallowed_methods, reason = "the test server needs a real port")]
async fn serve() -> (String, oneshot::Sender<()>, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let (stop, stopped) = oneshot::channel::<()>();
    let server = Server::builder().add_routes(Routes::default());
    let served = server.serve_with_incoming_shutdown(TcpListenerStream::new(listener), async {
        let _ = stopped.await;
    });
    let task = tokio::spawn(async move { served.await.expect("server runs") });
    (address, stop, task)
}

fn namespace_service(endpoints: [String; 2]) -> NamespaceService {
    let options = Options {
        spread: Spread::RoundRobin,
        timeout: TIMEOUT,
        connect_timeout: TIMEOUT,
        ..Options::default()
    };
    NamespaceService {
        pool: Arc::new(
            EndpointPool::new(endpoints, options, LoadedCredentials::default()).expect("valid endpoints"),
        ),
        namespace: HeaderValue::from_static("any"),
    }
}

async fn send_request(named: &NamespaceService) -> Result<(), BoxError> {
    let request = Request::post("http://any/etcdserverpb.KV/Put").body(Body::new("message".to_owned()));
    let pending = named.clone().oneshot(request.expect("valid request"));
    let response = tokio::time::timeout(TIMEOUT, pending).await;
    response.expect("response before the timeout").map(drop)
}

#[tokio::test]
async fn fails_over_from_a_stopped_endpoint() {
    let (first, stop, stopping) = serve().await;
    let (second, _stop, _task) = serve().await;
    let named = namespace_service([first, second]);
    for _ in 0..4 {
        send_request(&named).await.expect("both endpoints respond");
    }
    stop.send(()).expect("server is running");
    stopping.await.expect("server stops");
    for _ in 0..4 {
        send_request(&named).await.expect("the other endpoint responds");
    }
}

// HTTP/2 frames that reject the first request: GOAWAY, and RST_STREAM with REFUSED_STREAM or CANCEL.
const GOAWAY_FRAME: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const REFUSED_STREAM_FRAME: [u8; 13] = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 7];
const CANCEL_FRAME: [u8; 13] = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 8];

/// Starts a server that accepts one connection, reads one request body and responds with `frame`.
#[expect(clippy::disallowed_methods, reason = "the test server needs a real port")]
async fn serve_rejecting(frame: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        drop(listener);
        // An empty SETTINGS frame.
        stream
            .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])
            .await
            .expect("sent");
        let mut received = Vec::new();
        while !received.windows(7).any(|window| window == b"message") {
            let read = stream.read_buf(&mut received).await.expect("read succeeds");
            assert!(read > 0, "the connection closed before the request body arrived");
        }
        stream.write_all(frame).await.expect("sent");
        std::future::pending::<()>().await;
    });
    address
}

async fn send_with_rejection(frame: &'static [u8]) -> Result<(), BoxError> {
    let first = serve_rejecting(frame).await;
    let (second, _stop, _task) = serve().await;
    let named = namespace_service([first, second]);
    // With round-robin, one of the two requests goes to the first endpoint.
    send_request(&named).await?;
    send_request(&named).await
}

#[tokio::test]
async fn resends_only_unprocessed_requests() {
    send_with_rejection(&GOAWAY_FRAME)
        .await
        .expect("the other endpoint responds");
    send_with_rejection(&REFUSED_STREAM_FRAME)
        .await
        .expect("the other endpoint responds");
    let error = send_with_rejection(&CANCEL_FRAME).await;
    assert!(error.is_err(), "a cancelled request may have been applied");
}

#[tokio::test]
async fn requests_are_held_back_after_a_rejection_for_overload() {
    let (endpoint, _stop, _task) = serve().await;
    let named = namespace_service([endpoint.clone(), endpoint]);
    let acquire = || named.pool.throttle.try_acquire("/etcdserverpb.KV/Put");
    let code = async || {
        let request = Request::post("http://any/etcdserverpb.KV/Put").body(Body::empty());
        let response = named.clone().oneshot(request.expect("valid request")).await;
        Status::from_header_map(response.expect("a response").headers()).map(|status| status.code())
    };
    assert_eq!(code().await, Some(Code::Unimplemented));
    tokio::time::pause();
    acquire().expect("no limit yet").responded(true);
    let in_flight: Vec<_> = std::iter::from_fn(acquire).collect();
    assert_eq!(code().await, Some(Code::ResourceExhausted));
    tokio::time::resume();
    drop(in_flight);
    assert_eq!(code().await, Some(Code::Unimplemented));
}
