//! Tunnels between upgraded connections, such as WebSockets.

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;

use crate::load::InFlightGuard;

/// Copies bytes in both directions until the tunnel closes. The request counts as in flight until then.
pub async fn join(client: OnUpgrade, instance: OnUpgrade, in_flight: [InFlightGuard; 2]) {
    if let Ok((client, instance)) = tokio::try_join!(client, instance) {
        // If either side fails, the other learns of it when its connection closes.
        let _ = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(instance)).await;
    }
    drop(in_flight);
}
