//! Follows a service's endpoints as a load balancer does, and keeps the last known ones while no controller answers.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::v1;
use proto::v1::endpoints_client::EndpointsClient;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::client::Client;
use crate::groups::NAMESPACE;

/// The pause before another controller is tried.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long one stream is used, in case its controller is cut off.
const STREAM_LIFETIME: Duration = Duration::from_secs(3);

type Endpoints = BTreeMap<u64, v1::Endpoint>;

/// The endpoints of one service.
pub struct Table {
    endpoints: watch::Receiver<Endpoints>,
    _follower: AbortOnDropHandle<()>,
}

impl Table {
    /// Starts following, and waits for the first list.
    pub async fn follow(client: &Client, service: &'static str) -> Table {
        let (sender, mut endpoints) = watch::channel(Endpoints::new());
        let client = client.clone();
        let follower = tokio::spawn(async move {
            let mut revision = 0;
            loop {
                let stream = receive(&client, service, &sender, &mut revision);
                let _ = tokio::time::timeout(STREAM_LIFETIME, stream).await;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        let _ = endpoints.changed().await;
        Table {
            endpoints,
            _follower: AbortOnDropHandle::new(follower),
        }
    }

    /// Returns an instance's endpoint, if it may get requests.
    pub fn get(&self, instance: u64) -> Option<v1::Endpoint> {
        let endpoints = self.endpoints.borrow();
        endpoints
            .get(&instance)
            .filter(|endpoint| !endpoint.draining)
            .cloned()
    }
}

async fn receive(
    client: &Client,
    service: &str,
    table: &watch::Sender<Endpoints>,
    revision: &mut i64,
) -> Result<(), Status> {
    let request = v1::WatchEndpointsRequest {
        namespace: NAMESPACE.to_owned(),
        name: service.to_owned(),
        revision: *revision,
        include_unknown: true,
    };
    let mut endpoints = EndpointsClient::new(client.channel(client.any_node()));
    let mut stream = endpoints.watch(request).await?.into_inner();
    while let Some(change) = stream.message().await? {
        *revision = change.revision;
        table.send_modify(|table| {
            table.retain(|instance, _| !change.whole && !change.gone.contains(instance));
            table.extend(
                change
                    .endpoints
                    .into_iter()
                    .map(|endpoint| (endpoint.instance, endpoint)),
            );
        });
    }
    Ok(())
}
