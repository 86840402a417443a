//! Transport tests over in-memory streams with a paused clock, for exact timing and message counts.

use std::collections::BTreeMap;
use std::io;

use async_trait::async_trait;
use env::{Clock, SeededRng};
use futures::StreamExt;
use proto::peer::Frames;
use testkit::{pass_time, virtual_env};

use super::*;

/// Connects lanes to registered services by name, and refuses all other addresses.
#[derive(Default)]
pub(crate) struct MemoryTransport {
    listening: Mutex<BTreeMap<String, PeerService>>,
    opened: AtomicU64,
}

#[async_trait]
impl LaneTransport for Arc<MemoryTransport> {
    async fn open(&self, address: &str, outbound: OutboundStream) -> Result<InboundStream, TransportError> {
        self.opened.fetch_add(1, Ordering::Relaxed);
        let service = self.listening.lock().get(address).cloned();
        let refused = || TransportError::Connect(io::Error::from(io::ErrorKind::ConnectionRefused));
        let service = service.ok_or_else(refused)?;
        let lane = service.serve("hall", outbound.map(Ok).boxed()).await;
        Ok(lane.map_err(TransportError::Refused)?.boxed())
    }
}

/// A manually set clock.
#[derive(Default)]
pub(crate) struct FakeClock(pub(crate) Mutex<Duration>);

impl Clock for FakeClock {
    fn now(&self) -> Duration {
        *self.0.lock()
    }

    fn wall_ms(&self) -> u64 {
        0
    }
}

/// A deterministic environment: the runtime's clock, a seeded generator and inline blocking work.
pub(crate) fn test_env(seed: u64) -> Env {
    Env {
        rng: Arc::new(SeededRng::new(seed)),
        ..virtual_env()
    }
}

struct TestNode {
    peers: Arc<Peers>,
    handler: Arc<Handler>,
}

impl MemoryTransport {
    /// Starts node `n`. Each node's address is its id.
    fn start_node(self: &Arc<Self>, n: u64, others: &[u64]) -> TestNode {
        let handler = Arc::new(Handler::default());
        let carrier = Arc::new(self.clone());
        let peers = Peers::start(
            local_identity(n, 1),
            test_env(n),
            carrier,
            Arc::new(handler.clone()),
        );
        let node = TestNode { peers, handler };
        node.set_peers(others);
        self.listen(&n.to_string(), &node.peers);
        node
    }

    /// Registers a process under an address.
    pub(crate) fn listen(&self, name: &str, peers: &Peers) {
        self.listening.lock().insert(name.to_owned(), peers.service());
    }

    /// Starts nodes 1 and 2 and waits until they are connected.
    async fn pair(self: &Arc<Self>) -> (TestNode, TestNode) {
        let one = self.start_node(1, &[2]);
        let two = self.start_node(2, &[1]);
        sleep_ms(2000).await;
        assert!(one.peers.is_connected(NodeId(2)) && two.peers.is_connected(NodeId(1)));
        (one, two)
    }
}

impl TestNode {
    fn set_peers(&self, others: &[u64]) {
        let others = others.iter().map(|n| known(*n, n * 11, &n.to_string()));
        self.peers.set_peers(others.collect(), Vec::new());
    }

    async fn query(&self, to: u64, lane: Lane, body: Bytes) -> Result<Bytes, RequestError> {
        let request = frame(Kind::Query, P, ReplicaId(0), ReplicaId(0), body);
        self.peers.call(NodeId(to), lane, request, TIMEOUT).await
    }
}

async fn sleep_ms(ms: u64) {
    pass_time(Duration::from_millis(ms)).await;
}

fn opened(transport: &MemoryTransport) -> u64 {
    transport.opened.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn only_idle_lanes_are_pinged() {
    let transport = Arc::new(MemoryTransport::default());
    let (one, two) = transport.pair().await;
    let received = || two.peers.stats().frames_in;
    one.query(2, Lane::Control, Bytes::new()).await.expect("answered");
    let before = received();
    for _ in 0..60 {
        sleep_ms(50).await;
        one.query(2, Lane::Control, Bytes::new()).await.expect("answered");
    }
    // The others are the responses to the second node's pings, one in 450 ms, because its own lane is idle.
    assert_eq!(received() - before, 60 + 6, "an active lane is not pinged");
    let before = received();
    sleep_ms(15_000).await;
    // In each interval, either node may be the one that pings.
    assert!(
        (40..=210).contains(&(received() - before)),
        "{}",
        received() - before
    );
    for (node, other) in [(&one, 2), (&two, 1)] {
        assert!(node.peers.is_connected(NodeId(other)));
        assert_eq!(node.peers.status()[0].state, PeerState::Alive);
        assert_eq!(node.peers.stats().connections_lost, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn incoming_lane_resets_reconnect_backoff() {
    let transport = Arc::new(MemoryTransport::default());
    let one = transport.start_node(1, &[2]);
    sleep_ms(60_000).await;
    // One attempt every 500 ms, plus jitter.
    assert!(
        (80..=150).contains(&opened(&transport)),
        "{} attempts",
        opened(&transport)
    );
    let _two = transport.start_node(2, &[1]);
    sleep_ms(5).await;
    assert!(one.peers.is_connected(NodeId(2)));
}

#[tokio::test(start_paused = true)]
async fn lanes_close_on_address_change_or_removal() {
    let transport = Arc::new(MemoryTransport::default());
    let (one, two) = transport.pair().await;
    let before = opened(&transport);
    one.set_peers(&[2]);
    sleep_ms(1000).await;
    assert_eq!(opened(&transport), before, "nothing has changed");
    transport.listen("elsewhere", &two.peers);
    let moved = known(2, 22, "elsewhere");
    one.peers.set_peers(vec![moved], Vec::new());
    sleep_ms(1000).await;
    assert_eq!(opened(&transport), before + 4, "each lane once");
    assert!(one.peers.is_connected(NodeId(2)));
    one.peers.set_peers(Vec::new(), vec![NodeId(2)]);
    sleep_ms(1000).await;
    assert!(!two.peers.is_connected(NodeId(1)));
    assert!(two.peers.fatal_refusal().borrow().is_some(), "it was removed");
}

#[tokio::test(start_paused = true)]
async fn dropping_peers_closes_lanes() {
    let transport = Arc::new(MemoryTransport::default());
    let (one, two) = transport.pair().await;
    transport.listening.lock().remove("1");
    drop(one);
    sleep_ms(100).await;
    let status = two.peers.status().remove(0);
    assert_eq!(status.state, PeerState::Dead, "{status:?}");
    assert_eq!(two.peers.stats().connections_lost, 1);
}

/// A graceful shutdown is announced promptly, even if lanes exist in only one direction.
#[tokio::test(start_paused = true)]
async fn goodbye_is_sent_over_any_open_lane() {
    for (knows_two, knows_one) in [(true, true), (true, false), (false, true)] {
        let transport = Arc::new(MemoryTransport::default());
        let one = transport.start_node(1, &[2]);
        let two = transport.start_node(2, &[1]);
        // A peer with a wrong address can still connect to us, but cannot be dialed.
        for (node, other, knows) in [(&one, 2, knows_two), (&two, 1, knows_one)] {
            let address = if knows {
                other.to_string()
            } else {
                "nowhere".into()
            };
            node.peers
                .set_peers(vec![known(other, other * 11, &address)], Vec::new());
        }
        sleep_ms(2000).await;
        let health = two.peers.detector(NodeId(1)).expect("known");
        if !knows_one {
            health.connected(BootId(1), 1);
        }
        let mut deaths = two.peers.subscribe_failures();
        let start = Instant::now();
        one.peers.stop().await;
        assert!(
            start.elapsed() <= Duration::from_millis(10),
            "{:?}",
            start.elapsed()
        );
        transport.listening.lock().remove("1");
        sleep_ms(100).await;
        health.lost("connection reset");
        health.refused("connection refused");
        let death = deaths.recv().await.expect("detected");
        assert!(death.planned, "{knows_two} {knows_one}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_way_frames_get_no_response_and_handler_sees_sender() {
    let transport = Arc::new(MemoryTransport::default());
    let (one, two) = transport.pair().await;
    one.query(2, Lane::Log, Bytes::new()).await.expect("answered");
    let replies = || two.peers.stats().replies_out;
    let before = replies();
    for n in 0..5_u64 {
        let body = Bytes::copy_from_slice(&n.to_be_bytes());
        let one_way = frame(Kind::Append, P, ReplicaId(0), ReplicaId(0), body);
        one.peers.one_way(NodeId(2), Lane::Log, one_way).expect("sent");
    }
    sleep_ms(10).await;
    assert_eq!(*two.handler.order.lock(), [0, 1, 2, 3, 4]);
    assert_eq!(replies(), before);
    let request = frame(Kind::Status, P, ReplicaId(0), ReplicaId(0), Bytes::new());
    let from = one.peers.call(NodeId(2), Lane::Log, request, TIMEOUT).await;
    assert_eq!(number(&from.expect("answered")), 1);
    assert_eq!(replies(), before + 1);
}

fn count_body(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

#[tokio::test(start_paused = true)]
async fn streams_are_multiplexed_and_credit_is_batched() {
    const COUNT: u64 = 64;
    let transport = Arc::new(MemoryTransport::default());
    let (one, two) = transport.pair().await;
    let before = two.peers.stats().frames_in;
    let mut streams = [(); 3].map(|()| one.peers.stream(NodeId(2), P, count_body(COUNT)).expect("begun"));
    for n in 0..COUNT {
        for stream in &mut streams {
            let response = tokio::time::timeout(TIMEOUT, stream.recv())
                .await
                .expect("in time");
            assert_eq!(number(&response.expect("more").expect("no failure")), n);
        }
    }
    let more = two.peers.stats().frames_in - before;
    assert!(
        more <= COUNT,
        "{more} frames for three streams of {COUNT} responses"
    );
}

/// The limit applies to concurrent streams, not to the total over time.
#[tokio::test(start_paused = true)]
async fn finished_streams_do_not_count_toward_limit() {
    let transport = Arc::new(MemoryTransport::default());
    let (one, _two) = transport.pair().await;
    for nth in 0..=types::limits::LANE_QUEUE {
        let mut stream = one.peers.stream(NodeId(2), P, count_body(0)).expect("begun");
        let end = stream.recv().await;
        assert!(end.is_none(), "{nth}: {end:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn producer_stops_when_consumer_disconnects() {
    let transport = Arc::new(MemoryTransport::default());
    let (one, two) = transport.pair().await;
    let _stream = one.peers.stream(NodeId(2), P, count_body(10_000)).expect("begun");
    sleep_ms(100).await;
    assert_eq!(two.handler.cancelled.load(Ordering::SeqCst), 0);
    drop(one);
    sleep_ms(100).await;
    assert_eq!(two.handler.cancelled.load(Ordering::SeqCst), 1);
}

/// Feeds these messages to a lane all at once and returns its responses.
async fn serve_messages(service: &PeerService, messages: Vec<Frames>) -> Vec<Frames> {
    let hello = Frames {
        hello: Some(local_identity(1, 1).hello(Lane::Log, NodeId(2))),
        ..Frames::default()
    };
    let inbound = futures::stream::iter([hello].into_iter().chain(messages).map(Ok));
    let lane = service.serve("hall", inbound.boxed()).await.expect("admitted");
    lane.map(|response| response.expect("no failure")).collect().await
}

#[tokio::test(start_paused = true)]
async fn response_messages_are_bounded() {
    let transport = Arc::new(MemoryTransport::default());
    let two = transport.start_node(2, &[1]);
    let body = Bytes::from(vec![7; BULK_CHUNK_BYTES]);
    let message = |id: u64| Frames {
        frames: vec![Frame {
            id,
            ..frame(Kind::Query, P, ReplicaId(0), ReplicaId(0), body.clone())
        }],
        ..Frames::default()
    };
    let responses = serve_messages(&two.peers.service(), (1..=20).map(message).collect()).await;
    let sizes: Vec<usize> = responses.iter().map(|response| response.frames.len()).collect();
    let max_frames = types::limits::LANE_MESSAGE_BYTES / BULK_CHUNK_BYTES;
    assert!(sizes.iter().all(|frames| *frames <= max_frames), "{sizes:?}");
    let ids: Vec<u64> = responses
        .iter()
        .flat_map(|response| response.frames.iter().map(|frame| frame.id))
        .collect();
    assert!(ids.iter().copied().eq(1..=20), "{ids:?}");
}
