//! Indirect ways to reach what a caller may not, including those that etcd has had.

use e2e::secure::binding;
use etcd_client::{
    Compare, CompareOp, DeleteOptions, GetOptions, LeaseTimeToLiveOptions, Permission, PutOptions, Txn,
    TxnOp, UserAddOptions, WatchOptions,
};
use proto::v1::services_client::ServicesClient;
use proto::v1::volumes_client::VolumesClient;

use super::*;

#[track_caller]
fn assert_denied<T>(result: Result<T, etcd_client::Error>) {
    let error = result.err().expect("the request must be denied").to_string();
    assert!(error.contains("permission denied"), "{error}");
}

/// Mallory may read and write `own/`, and only write `drop/`.
async fn mallory(cluster: &Cluster, root: &mut etcd_client::Client) -> Result<etcd_client::Client> {
    for name in ["root", "mallory"] {
        root.user_add(name, "", Some(UserAddOptions::new().with_no_pwd()))
            .await?;
        root.role_add(name).await?;
        root.user_grant_role(name, name).await?;
    }
    for permission in [Permission::read_write("own/"), Permission::write("drop/")] {
        root.role_grant_permission("mallory", permission.with_prefix())
            .await?;
    }
    root.auth_enable().await?;
    cluster.user("mallory")?.etcd(cluster, 0, "users").await
}

pub(super) async fn through_etcd_requests(cluster: &Cluster) -> Result<()> {
    let mut root = cluster.admin().etcd(cluster, 0, "users").await?;
    let mut mallory = mallory(cluster, &mut root).await?;
    let lease = root.lease_grant(600, None).await?.id();
    let attach = || PutOptions::new().with_lease(lease);
    root.put("private", "v", Some(attach())).await?;
    mallory.put("own/a", "v", None).await?;
    mallory.put("drop/a", "v", None).await?;

    let reads_private = Txn::new().when([Compare::value("private", CompareOp::Equal, "v")]);
    for forbidden in [
        TxnOp::get("private", None),
        TxnOp::get("own/", Some(GetOptions::new().with_from_key().with_count_only())),
        TxnOp::put("private", "w", None),
        TxnOp::put("drop/a", "w", Some(PutOptions::new().with_prev_key())),
        TxnOp::put("own/a", "w", Some(attach())),
        TxnOp::delete("own/", Some(DeleteOptions::new().with_from_key())),
        TxnOp::delete("drop/a", Some(DeleteOptions::new().with_prev_key())),
        TxnOp::txn(reads_private),
    ] {
        assert_denied(mallory.txn(Txn::new().and_then([forbidden.clone()])).await);
        let nested = TxnOp::txn(Txn::new().or_else([forbidden]));
        assert_denied(mallory.txn(Txn::new().or_else([nested])).await);
    }
    assert_denied(
        mallory
            .put("drop/a", "w", Some(PutOptions::new().with_prev_key()))
            .await,
    );
    assert_denied(
        mallory
            .delete("drop/a", Some(DeleteOptions::new().with_prev_key()))
            .await,
    );

    assert_denied(mallory.put("own/a", "w", Some(attach())).await);
    assert_denied(mallory.lease_revoke(lease).await);
    assert_denied(mallory.lease_keep_alive(lease).await);
    assert_denied(
        mallory
            .lease_time_to_live(lease, Some(LeaseTimeToLiveOptions::new().with_keys()))
            .await,
    );
    assert_denied(mallory.leases().await);

    for (key, options) in [
        ("private", WatchOptions::new()),
        ("own/", WatchOptions::new().with_from_key()),
    ] {
        let mut watch = mallory.watch(key, Some(options.with_start_revision(1))).await?;
        let response = watch.message().await?.context("no response")?;
        assert!(
            response.canceled() && response.events().is_empty(),
            "{response:?}"
        );
    }
    assert_denied(mallory.lock("private", None).await);
    assert_denied(mallory.snapshot().await);
    assert_denied(mallory.hash_kv(0).await);
    assert_denied(mallory.defragment().await);
    assert_denied(mallory.compact(1, None).await);
    assert_denied(mallory.user_grant_role("mallory", "root").await);
    assert_eq!(root.get("private", None).await?.kvs()[0].version(), 1);
    Ok(())
}

/// The caller may use the keys of `shop` and apply its service `web`, and nothing else.
pub(super) async fn through_services(cluster: &Cluster) -> Result<()> {
    let rule = |verb: &str, resource: &str, names: &[String]| v1::AccessRule {
        verbs: vec![verb.into()],
        resources: vec![resource.into()],
        names: names.to_vec(),
        ..Default::default()
    };
    let role = v1::AccessRole {
        name: "deployer".into(),
        rules: vec![rule("*", "keys", &[]), rule("apply", "services", &["web".into()])],
        builtin: false,
    };
    cluster.admin().client(cluster)?.put_role(role).await?;
    let deployer = cluster.user_with_role("deployer", "deployer", "shop").await?;
    let mut services = ServicesClient::new(deployer.connection(cluster, 0, &[]).await?);
    services.apply(external_service("shop", "web")).await?;

    let all = || Some(GetOptions::new().with_all_keys());
    assert_denied(deployer.etcd(cluster, 0, "shop/web").await?.get("", all()).await);
    let viewer = cluster.user_with_role("reader", "viewer", "shop").await?;
    assert!(
        viewer
            .etcd(cluster, 0, "shop/web")
            .await?
            .get("", all())
            .await?
            .count()
            > 0
    );
    assert_denied(
        viewer
            .etcd(cluster, 0, "shop/web")
            .await?
            .put("k", "v", None)
            .await,
    );

    let mut launch = v1::Launch::default();
    launch.secrets.push(v1::SecretRef {
        name: "password".into(),
        ..Default::default()
    });
    let with_secret = v1::Spec {
        launch: Some(launch),
        ..Default::default()
    };
    let component = v1::Component {
        spec: Some(with_secret.clone()),
        ..Default::default()
    };
    let in_component = v1::Spec {
        components: vec![component],
        ..Default::default()
    };
    let restoring = v1::Spec {
        restore_from: "other/db/1".into(),
        ..Default::default()
    };
    for (spec, missing) in [
        (with_secret, "`use secrets` on password in namespace shop"),
        (in_component, "`use secrets` on password in namespace shop"),
        (restoring, "`restore backups` on db in namespace other"),
    ] {
        let request = v1::ApplyServiceRequest {
            spec: Some(spec),
            ..external_service("shop", "web")
        };
        let status = services.apply(request).await.expect_err("denied");
        assert_eq!(
            status.message(),
            format!("permission denied: user:deployer lacks {missing}")
        );
    }

    // In a listing, an empty namespace means all of them, and not `default`.
    let local = cluster.user_with_role("local", "admin", "default").await?;
    let connection = local.connection(cluster, 0, &[]).await?;
    let services = ServicesClient::new(connection.clone())
        .list(v1::ListServicesRequest::default())
        .await
        .map(drop);
    let volumes = VolumesClient::new(connection)
        .list(v1::ServiceRequest::default())
        .await
        .map(drop);
    assert_eq!(
        [services, volumes].map(|listed| listed.expect_err("denied").code()),
        [Code::PermissionDenied; 2]
    );
    Ok(())
}

/// A caller sends a request, and ends it only after it has lost the permission.
pub(super) async fn through_a_delayed_request(cluster: &Cluster) -> Result<()> {
    let (admin, leaver) = (
        cluster.admin().client(cluster)?,
        cluster.user_with_role("leaver", "admin", "").await?,
    );
    let (frames, body) = tokio::sync::mpsc::channel::<Result<_, Status>>(1);
    let message = v1::PutNamespaceRequest {
        name: "late".into(),
        ..Default::default()
    };
    frames.send(Ok(Frame::data(framed(&message)))).await?;
    let body = Body::new(StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(body)));
    let request =
        Request::post("/holdfast.v1.Cluster/PutNamespace").header("content-type", "application/grpc");
    let response = tokio::spawn(
        leaver
            .connection(cluster, 0, &[])
            .await?
            .oneshot(request.body(body)?),
    );
    e2e::until("the request is admitted", TIMEOUT, || async {
        let own = v1::ListAuditRequest {
            principal: "user:leaver".into(),
            ..Default::default()
        };
        Ok(admin.audit(own).await?.entries.pop())
    })
    .await?;
    admin.unbind(binding("user:leaver", "admin", "")).await?;
    drop(frames);
    let response = response.await?.map_err(anyhow::Error::from_boxed)?;
    assert_eq!(
        first_message(response).await?.expect_err("denied").code(),
        Code::PermissionDenied
    );
    Ok(())
}
