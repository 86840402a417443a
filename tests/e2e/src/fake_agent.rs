//! The messages of a test that plays an agent itself.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use proto::v1;
use types::limits::HOST_HEARTBEAT_MS;

/// The hello of an agent with the present protocol.
pub fn hello(name: &str, uid: u64) -> v1::HostHello {
    v1::HostHello {
        name: name.to_owned(),
        uid,
        protocol: 5,
        ..Default::default()
    }
}

/// Sends `hello`, and then `messages` and heartbeats. It never ends.
pub fn outbound(
    hello: v1::HostHello,
    messages: impl Stream<Item = v1::from_host::What> + Send + 'static,
) -> impl Stream<Item = v1::FromHost> + Send + 'static {
    let mut ticks = tokio::time::interval(Duration::from_millis(HOST_HEARTBEAT_MS));
    let heartbeats = stream::poll_fn(move |cx| ticks.poll_tick(cx).map(|_| Some(None)));
    stream::iter([Some(v1::from_host::What::Hello(hello))])
        .chain(stream::select(messages.map(Some), heartbeats))
        .map(|what| v1::FromHost { what })
}
