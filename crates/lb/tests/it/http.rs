//! Tests of HTTP/1.1, HTTP/2, WebSocket, balancing and draining.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::SinkExt;
use futures::channel::mpsc;
use holdfast_client::v1;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::{Method, Request, Version};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use testkit::{MemoryNet, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::world::{MemoryConnector, TIMEOUT, World, client, request, text};

#[tokio::test(start_paused = true)]
async fn requests_and_responses_are_forwarded_intact() {
    let mut world = World::new(1, v1::Traffic::default()).await;
    for http2 in [false, true] {
        world.client = client(http2);
        assert_eq!(
            world.send(Method::PUT, "/echo", "a few words").await,
            (200, "a few words".to_owned())
        );
        assert_eq!(world.get("/echo").await, (200, String::new()));
        let (_, head) = world.get("/head").await;
        // Instances are reached over HTTP/1.1 and receive the client's address.
        assert!(
            head.starts_with("HTTP/1.1") && head.contains(r#""x-forwarded-for": "127.0.0.1""#),
            "{head}"
        );
        assert!(
            head.contains(&format!(r#""host": "{}""#, world.address)),
            "{head}"
        );
    }
    let sent = world.client.request(request(Method::HEAD, world.uri("/any"), ""));
    let response = sent.await.expect("a response");
    assert_eq!(
        (response.version(), &response.headers()["content-length"]),
        (Version::HTTP_2, &"1".parse().expect("text"))
    );
}

#[tokio::test(start_paused = true)]
async fn forwarding_headers_are_kept_only_for_a_trusted_proxy() {
    let mut world = World::new(1, v1::Traffic::default()).await;
    let sent = [
        ("forwarded", "for=192.0.2.1"),
        ("x-forwarded-for", "192.0.2.1"),
        ("x_forwarded_for", "192.0.2.1"),
        ("x-forwarded-host", "192.0.2.1"),
        ("x-forwarded-proto", "https"),
        ("x-real-ip", "192.0.2.1"),
    ];
    for (proxies, kept, expected) in [
        ("10.0.0.0/8", 0, ["127.0.0.1", "http", "127.0.0.1"]),
        ("127.0.0.0/8", 5, ["192.0.2.1, 127.0.0.1", "https", "192.0.2.1"]),
    ] {
        let mut config = world.config(Some(world.address.clone()));
        config.trusted_proxies = vec![proxies.parse().expect("a network")];
        world.start_with(config).await;
        for http2 in [false, true] {
            let mut request = request(Method::GET, world.uri("/head"), "");
            for (name, value) in sent {
                request.headers_mut().insert(name, value.parse().expect("text"));
            }
            let head = text(client(http2).request(request).await.expect("a response")).await;
            assert_eq!(head.matches("192.0.2.1").count(), kept, "{head}");
            for (name, value) in ["x-forwarded-for", "x-forwarded-proto", "x-real-ip"]
                .iter()
                .zip(expected)
            {
                assert!(head.contains(&format!("{name:?}: {value:?}")), "{head}");
            }
        }
    }
}

/// Each word is echoed before the next is sent.
#[tokio::test(start_paused = true)]
async fn bodies_stream_in_both_directions() {
    let world = World::new(1, v1::Traffic::default()).await;
    for http2 in [false, true] {
        let (mut words, content) = mpsc::channel::<Result<Frame<Bytes>, std::convert::Infallible>>(1);
        let client = Client::builder(TokioExecutor::new())
            .http2_only(http2)
            .build(MemoryConnector);
        let request = Request::post(world.uri("/echo"))
            .body(StreamBody::new(content))
            .expect("well formed");
        let mut response = client
            .request(request)
            .await
            .expect("the response starts")
            .into_body();
        for word in ["one", "two", "three"] {
            words
                .send(Ok(Frame::data(Bytes::from(word))))
                .await
                .expect("sent");
            let echo = tokio::time::timeout(TIMEOUT, response.frame())
                .await
                .expect("in time");
            let echo = echo
                .expect("more")
                .expect("no stream error")
                .into_data()
                .expect("data");
            assert_eq!(echo, word);
        }
        drop(words);
        let rest = response.collect().await.expect("no stream error").to_bytes();
        assert!(rest.is_empty(), "{rest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_web_socket_is_passed_through() {
    let world = World::new(1, v1::Traffic::default()).await;
    let mut socket = MemoryNet::dial(&world.address).expect("connected");
    let sent = "GET /socket HTTP/1.1\r\nhost: a\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\n";
    socket.write_all(sent.as_bytes()).await.expect("sent");
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(socket.read_u8().await.expect("a head").into());
    }
    assert!(
        head.starts_with("HTTP/1.1 101") && head.contains("upgrade: websocket"),
        "{head}"
    );
    socket.write_all(b"hello").await.expect("sent");
    let mut rest = String::new();
    socket.read_to_string(&mut rest).await.expect("reads to the end");
    assert_eq!(rest, "olleh");
}

#[tokio::test(start_paused = true)]
async fn requests_are_balanced_by_the_service_policy() {
    let world = World::new(3, v1::Traffic::default()).await;
    for balance in [
        v1::Balance::RoundRobin,
        v1::Balance::LeastLoad,
        v1::Balance::TwoChoices,
    ] {
        let traffic = v1::Traffic {
            balance: balance.into(),
            ..Default::default()
        };
        world.cluster.publish(|change| change.traffic = Some(traffic));
        let mut counts = BTreeMap::new();
        for _ in 0..60 {
            let (status, instance) = world.get("/").await;
            assert_eq!(status, 200);
            *counts.entry(instance).or_insert(0) += 1;
        }
        assert!(
            counts.len() == 3 && counts.values().all(|count| *count >= 4),
            "{balance:?}: {counts:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn draining_instance_finishes_requests_and_gets_no_new_ones() {
    let world = World::new(2, v1::Traffic::default()).await;
    let waiting: Vec<_> = (0..2)
        .map(|_| world.client.request(request(Method::GET, world.uri("/wait"), "")))
        .collect();
    let waiting = tokio::spawn(futures::future::join_all(waiting));
    eventually("each instance has a request", || {
        world
            .instances
            .iter()
            .all(|instance| instance.requests().len() == 1)
    })
    .await;
    world
        .cluster
        .publish(|change| change.endpoints[0].draining = true);
    tokio::time::timeout(TIMEOUT, async {
        // The change takes a moment to reach the load balancer.
        let mut in_a_row = 0;
        while in_a_row < 20 {
            in_a_row = if world.get("/").await.1 == "2" {
                in_a_row + 1
            } else {
                0
            };
        }
    })
    .await
    .expect("the draining instance gets no more requests");
    world
        .instances
        .iter()
        .for_each(|instance| instance.state.release.notify_one());
    let mut responses = Vec::new();
    for response in waiting.await.expect("no panic") {
        responses.push(text(response.expect("a response")).await);
    }
    responses.sort();
    assert_eq!(responses, ["1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_in_flight_requests() {
    let mut world = World::new(1, v1::Traffic::default()).await;
    let waiting = tokio::spawn(world.client.request(request(Method::GET, world.uri("/wait"), "")));
    eventually("the request arrives", || world.instances[0].requests().len() == 1).await;
    let mut balancer = world.balancer.take().expect("it runs");
    balancer.stop.cancel();
    world.wait_until_closed().await;
    assert!(!balancer.task.is_finished());
    world.instances[0].state.release.notify_one();
    assert_eq!(
        text(waiting.await.expect("no panic").expect("a response")).await,
        "1"
    );
    let ended = tokio::time::timeout(TIMEOUT, &mut balancer.task)
        .await
        .expect("in time");
    ended.expect("no panic").expect("clean exit");
}
