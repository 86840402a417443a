//! Tests of the site methods, which stand for all that send their session as metadata.

use crate::cluster::{Fake as Cluster, in_memory, serve};
use holdfast_client::{Client, ErrorKind, ServiceName, metadata, v1};
use std::sync::{Arc, Mutex};
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use v1::cluster_server::ClusterServer;
use v1::sites_server::{Sites, SitesServer};

/// Records the session of each drain, and whether it was forced. It loses the first response, and then denies.
#[derive(Clone, Default)]
struct Fake(Arc<Mutex<Vec<(String, bool)>>>);

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Sites for Fake {
    async fn set_draining(&self, request: Request<v1::SetSiteDrainingRequest>) -> Reply<v1::SiteInfo> {
        let headers = request.metadata();
        let session = headers
            .get(metadata::SESSION)
            .expect("a session")
            .to_str()
            .expect("ASCII");
        let mut attempts = self.0.lock().expect("lock");
        attempts.push((session.to_owned(), headers.contains_key(metadata::FORCE)));
        match attempts.len() {
            1 => Err(Status::unavailable("the leader has changed")),
            _ => Err(Status::failed_precondition("denied by the guard: frozen")),
        }
    }

    async fn remove(&self, _: Request<v1::RemoveSiteRequest>) -> Reply<v1::RemoveSiteResponse> {
        Err(Status::failed_precondition("the site has instances"))
    }

    async fn put(&self, _: Request<v1::PutSiteRequest>) -> Reply<v1::SiteInfo> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn set_allowances(&self, _: Request<v1::NamespaceAllowances>) -> Reply<v1::NamespaceAllowances> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn get_allowances(&self, _: Request<v1::GetAllowancesRequest>) -> Reply<v1::NamespaceAllowances> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn list(&self, _: Request<v1::ListSitesRequest>) -> Reply<v1::ListSitesResponse> {
        Err(Status::unimplemented("not scripted"))
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_is_deduplicated_and_a_denial_is_final() {
    let fake = Fake::default();
    let router = Server::builder()
        .add_service(ClusterServer::new(Cluster::default()))
        .add_service(SitesServer::new(fake.clone()));
    let client = Client::new([serve(router).await], in_memory()).expect("valid endpoints");

    let error = client
        .forced()
        .set_site_draining("east", true)
        .await
        .expect_err("denied");
    assert!(error.is_guard_denial(), "{error}");
    let attempts = fake.0.lock().expect("lock").clone();
    assert!(
        attempts.len() == 2 && attempts[0] == attempts[1] && attempts[0].1,
        "{attempts:?}"
    );

    let error = client.remove_site("east").await.expect_err("refused");
    assert!(
        error.kind == ErrorKind::Refused && !error.is_guard_denial(),
        "{error}"
    );
    let error = client.change(&ServiceName::new("", "web"), None).await;
    assert_eq!(error.expect_err("not served").kind, ErrorKind::Unsupported);
}
