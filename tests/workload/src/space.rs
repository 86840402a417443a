//! Creates a workload's namespace before its clients start.

use proto::v1;
use proto::v1::cluster_client::ClusterClient;

use crate::client::Client;

/// Creates a namespace if it does not exist.
pub async fn create(client: &Client, node: usize, name: &str) -> Result<(), tonic::Status> {
    let request = v1::PutNamespaceRequest {
        name: name.to_owned(),
        ..v1::PutNamespaceRequest::default()
    };
    let mut cluster = ClusterClient::new(client.channel(node));
    cluster.put_namespace(request).await.map(drop)
}
