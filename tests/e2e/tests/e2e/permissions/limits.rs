//! The rate limit of a namespace, and the bound on the audit log's growth.

use tokio::time::Instant;
use types::limits::AUDIT_DENIALS_PER_SECOND;

use super::*;

/// Sends 50 reads, and returns the number that were served.
async fn served(cluster: &Cluster, identity: &Identity, namespace: &str) -> Result<u64> {
    let mut client = identity.etcd(cluster, 0, namespace).await?;
    let mut served = 0;
    for _ in 0..50 {
        match client.get("k", None).await {
            Ok(_) => served += 1,
            Err(etcd_client::Error::GRpcStatus(status)) if status.code() == Code::ResourceExhausted => {
                assert!(status.metadata().contains_key(proto::metadata::RETRY_AFTER_MS));
            }
            Err(error) => assert!(error.to_string().contains(ETCD_DENIALS[0]), "{error}"),
        }
    }
    Ok(served)
}

pub(super) async fn rate_limit_affects_only_its_namespace(cluster: &Cluster) -> Result<()> {
    let admin = cluster.admin();
    let started = Instant::now();
    let limit = |requests_per_second| v1::RateLimit {
        namespace: "shop".into(),
        requests_per_second,
        burst: 5,
    };
    let mut holder = admin.etcd(cluster, 0, "shop").await?;
    let lease = holder.lease_grant(600, None).await?.id();
    admin.client(cluster)?.set_rate_limit(limit(1)).await?;
    // Denied requests do not use up the burst.
    assert_eq!(served(cluster, &cluster.anonymous(), "shop").await?, 0);
    let limited = served(cluster, admin, "shop").await?;
    assert!(
        (5..=6 + started.elapsed().as_secs()).contains(&limited),
        "{limited}"
    );
    // Renewals are exempt, even if each opens a stream.
    for _ in 0..20 {
        holder.lease_keep_alive(lease).await?;
    }
    assert_eq!(served(cluster, admin, "other").await?, 50);
    admin.client(cluster)?.set_rate_limit(limit(0)).await?;
    assert_eq!(served(cluster, admin, "shop").await?, 50);
    Ok(())
}

pub(super) async fn flood_of_denials_is_counted_in_few_entries(cluster: &Cluster) -> Result<()> {
    const DENIALS: u64 = 1000;
    let admin = cluster.admin().client(cluster)?;
    let newest = v1::ListAuditRequest {
        newest: true,
        limit: 1,
        ..Default::default()
    };
    let after = admin.audit(newest).await?.entries[0].id;
    let started = Instant::now();
    let connection = cluster.anonymous().connection(cluster, 0, &[]).await?;
    let requests = stream::iter(0..DENIALS).map(|number| {
        let request = framed(&external_service("shop", &format!("s{number}")));
        call_grpc(&connection, "/holdfast.v1.Services/Apply", request, false)
    });
    let marks: Vec<_> = requests.buffer_unordered(50).collect().await;
    assert!(marks.iter().all(|mark| matches!(mark, Ok('-'))));
    let entries = admin
        .audit(v1::ListAuditRequest {
            after,
            ..Default::default()
        })
        .await?
        .entries;
    assert!(entries.iter().all(|entry| entry.outcome == "denied"));
    assert!(entries.iter().map(|entry| entry.count).sum::<u64>() >= DENIALS);
    // One batch each second, and one for the listing.
    let batches = started.elapsed().as_secs() as usize + 2;
    assert!(
        entries.len() <= batches * (AUDIT_DENIALS_PER_SECOND + 1),
        "{}",
        entries.len()
    );
    Ok(())
}
