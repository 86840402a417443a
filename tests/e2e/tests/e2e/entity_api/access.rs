//! Permissions, tickets and TLS between controllers, callers and members.

use anyhow::Result;
use e2e::secure::{self, Identity};
use e2e::{Cluster, until};
use holdfast_client::{Client, ErrorKind, ServiceName};
use holdfast_entity::{Entities, Router};
use holdfast_tls::Tls;
use proto::v1;
use proto::v1::EntityErrorKind::ErrorDenied;
use proto::v1::entity_owner_client::EntityOwnerClient;
use serde_json::json;
use tokio::time::Instant;

use super::{TIMEOUT, apply, call, post, start_member};

/// A token with one verb on the entities of `notes`.
async fn allowed_to(cluster: &Cluster, verb: &str) -> Result<Identity> {
    let role = format!("auth role apply {verb} --verbs {verb} --resources entities --names notes");
    cluster.admin().cli(cluster, 0)?.json(&role)?;
    cluster.token(verb, verb, "").await
}

/// A member accepts only a ticket of its own application.
async fn check_tickets(admin: &Client, service: &ServiceName, other: &ServiceName) -> Result<()> {
    let routes = admin.entity_routes(service).await?;
    let application = routes.application.unwrap_or_default();
    let member = &application.members[0];
    let address = member.address.trim_start_matches("https://");
    let channel = holdfast_client::connect_member(address, Default::default(), admin.tls().cloned()).await?;
    for (ticket, expected) in [
        (routes.ticket, None),
        (Vec::new(), Some(ErrorDenied)),
        (admin.entity_routes(other).await?.ticket, Some(ErrorDenied)),
    ] {
        let request = v1::OwnerRequest {
            call: Some(call("note/tickets", "x")),
            member: member.id,
            generation: application.generation,
            ticket,
            timeout_ms: TIMEOUT.as_millis() as u32,
            is_new: false,
            interrupted: false,
        };
        let response = EntityOwnerClient::new(channel.clone()).call(request).await?;
        assert_eq!(response.into_inner().error.map(|error| error.kind()), expected);
    }
    assert_eq!(admin.entity(service, "note/tickets").await?.state, b"\"x\"");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_verb_allows_only_its_part_of_one_application() -> Result<()> {
    let cluster = secure::start(1, &[]).await?;
    let admin = cluster.admin().client(&cluster)?;
    let service = apply(&cluster, "notes", "")?;
    let other = apply(&cluster, "other", "")?;
    let attacher = allowed_to(&cluster, "attach").await?.client(&cluster)?;
    let certificate = cluster.issue(pki::Kind::Server, "member", &[])?.tls;
    let _member = start_member(
        attacher.clone(),
        &service,
        certificate.map(Tls::load).transpose()?,
    )
    .await?;
    let _plaintext = start_member(admin.clone(), &other, None).await?;
    let writer = allowed_to(&cluster, "write").await?;
    let http = writer.connection(&cluster, 0, &[]).await?;
    let writer = writer.client(&cluster)?;
    let reader = allowed_to(&cluster, "read").await?.client(&cluster)?;

    assert_eq!(
        post(&http, "notes/note/a/append", &[], "a").await?,
        (200, json!(1))
    );
    assert_eq!(post(&http, "other/note/a/append", &[], "a").await?.0, 403);
    assert_eq!(admin.call_entity(&other, call("note/a", "a")).await?, b"1");
    assert_eq!(
        Entities::new(&writer, &service)
            .call::<usize>("note/a", "append", "b")
            .await?,
        2
    );
    assert_eq!(reader.entity(&service, "note/a").await?.state, b"\"ab\"");
    let router = Router::for_service(&reader, &service);
    let direct = router.call(call("note/a", "c"), Instant::now() + TIMEOUT).await;
    assert_eq!(
        direct.map_err(|error| error.kind),
        Err(holdfast_entity::ErrorKind::Denied)
    );
    for denied in [
        writer.entity(&service, "note/a").await.map(drop),
        writer.delete_entity(&service, "note/a").await,
        attacher.resume_entity(&service, "note/a").await,
        attacher
            .attach_member(super::store::heartbeat(&other, 1), TIMEOUT)
            .await
            .map(drop),
    ] {
        assert_eq!(denied.map_err(|error| error.kind), Err(ErrorKind::Denied));
    }
    check_tickets(&admin, &service, &other).await?;

    admin.delete_entity(&service, "note/a").await?;
    let entries = admin.audit(Default::default()).await?.entries.into_iter();
    let audited = entries.filter(|entry| entry.method.contains(".Entit") && entry.principal == "user:admin");
    let audited: Vec<_> = audited.map(|entry| entry.target).collect();
    assert_eq!(audited, ["service notes, entity note/a"]);

    admin.revoke_token("attach").await?;
    until("the revoked member loses its shards", TIMEOUT, || async {
        Ok(admin
            .application(&service)
            .await?
            .members
            .is_empty()
            .then_some(()))
    })
    .await
}
