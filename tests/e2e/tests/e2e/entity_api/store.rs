//! `EntityStore`, used without the member runtime.

use std::time::Duration;

use anyhow::{Context, Result};
use e2e::{Cluster, until};
use holdfast_client::{Client, Error, ErrorKind, ServiceName};
use proto::v1;
use proto::v1::UpdateStatus::{UpdateCommitted, UpdateInvalid, UpdateNotOwner};
use types::entity::{ENTITY_BATCH, ENTITY_COMMIT_BYTES, ENTITY_STATE_BYTES};

use super::{TIMEOUT, apply, call};

pub fn heartbeat(service: &ServiceName, id: u64) -> v1::MemberHeartbeat {
    v1::MemberHeartbeat {
        signals: true,
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        member: Some(v1::ApplicationMember {
            id,
            // No test calls this member.
            address: "http://127.0.0.1:0".into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn owners(application: Option<v1::Application>) -> Vec<u64> {
    let shards = application.unwrap_or_default().shards;
    shards.iter().map(|shard| shard.member).collect()
}

#[track_caller]
fn assert_invalid<T>(result: Result<T, Error>, text: &str) {
    let error = result.map(drop).expect_err(text);
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains(text),
        "{error:?}"
    );
}

fn update(entity: &str, epoch: u64, bytes: usize) -> v1::EntityUpdate {
    v1::EntityUpdate {
        entity: entity.into(),
        epoch,
        version: Some(0),
        state: Some(v1::EntityState {
            schema: 0,
            data: vec![0; bytes],
        }),
        ..Default::default()
    }
}

async fn check_commits(client: &Client, service: &ServiceName, epoch: u64) -> Result<()> {
    let commit = |updates| {
        client.commit_entities(v1::CommitEntitiesRequest {
            namespace: String::new(),
            name: service.name.clone(),
            member: 1,
            updates,
        })
    };
    let unknown_action = v1::EntityUpdate {
        actions: vec![v1::EntityAction {
            kind: 99,
            ..Default::default()
        }],
        ..update("note/b", epoch, 1)
    };
    let updates = vec![
        update("no slash", epoch, 1),
        update("note/b", epoch, ENTITY_STATE_BYTES + 1),
        unknown_action,
        update("note/b", epoch + 1, 1),
        update("note/a", epoch, 1),
    ];
    let statuses: Vec<_> = commit(updates)
        .await?
        .results
        .iter()
        .map(v1::UpdateResult::status)
        .collect();
    assert_eq!(
        statuses,
        [
            UpdateInvalid,
            UpdateInvalid,
            UpdateInvalid,
            UpdateNotOwner,
            UpdateCommitted
        ]
    );
    assert_invalid(
        commit(vec![update("note/b", epoch, 1); ENTITY_BATCH + 1]).await,
        "at most 1024",
    );
    assert_invalid(
        commit(vec![update("note/b", epoch, ENTITY_COMMIT_BYTES)]).await,
        "at most 1572864 bytes",
    );
    // The largest commit fits into a log entry.
    let largest = commit(vec![update("note/b", epoch, ENTITY_COMMIT_BYTES - 64)]).await?;
    assert_eq!(largest.results[0].status(), UpdateInvalid);
    assert_eq!(client.application(service).await?.entities, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_rejected_and_changes_nothing() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let client = cluster.admin().client(&cluster)?;
    let service = apply(&cluster, "notes", "shards: 1")?;
    let other = apply(&cluster, "other", "")?;
    assert_invalid(
        client.attach_member(heartbeat(&service, 0), TIMEOUT).await,
        "must not be 0",
    );
    let without_signals = v1::MemberHeartbeat {
        signals: false,
        ..heartbeat(&service, 3)
    };
    let refused = client.attach_member(without_signals, TIMEOUT).await;
    let error = refused.map(drop).expect_err("the member does not know signals");
    assert!(
        error.kind == ErrorKind::Refused && error.message.contains("rebuild it"),
        "{error:?}"
    );
    assert_invalid(client.entity(&service, "note").await, "TYPE/ID");
    assert_invalid(client.delete_entity(&service, "note/").await, "ID must be");
    let wake = v1::EntityCall {
        kind: v1::EntityCallKind::CallWake.into(),
        ..call("note/a", "")
    };
    assert_invalid(client.call_entity(&service, wake).await, "kind must be");

    let (mut stream, status) = client.attach_member(heartbeat(&service, 1), TIMEOUT).await?;
    assert!(
        status.ticket_key.is_empty(),
        "the key must stay secret until access control is on"
    );
    // A member that other hosts can reach gets a key, without which it would serve them.
    let exposed = apply(&cluster, "exposed", "")?;
    let mut first = heartbeat(&exposed, 1);
    first.member.get_or_insert_default().address = "http://192.0.2.1:1".into();
    assert!(
        !client
            .attach_member(first, TIMEOUT)
            .await?
            .1
            .ticket_key
            .is_empty()
    );
    check_commits(
        &client,
        &service,
        status.application.context("no application")?.shards[0].epoch,
    )
    .await?;
    assert_invalid(
        stream.heartbeat(heartbeat(&other, 1), TIMEOUT).await,
        "must not change",
    );
    assert!(client.application(&other).await?.members.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_removed_when_its_stream_breaks_but_not_when_the_controller_stops() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    let client = cluster.admin().client_at(&cluster, 0)?;
    let service = apply(&cluster, "notes", "shards: 2")?;
    // Without heartbeats of another member, only the end of the stream leads to a plan.
    let (stream, status) = client.attach_member(heartbeat(&service, 1), TIMEOUT).await?;
    assert_eq!(owners(status.application), [1, 1]);
    drop(stream);
    until("the member is removed", TIMEOUT, || async {
        Ok((owners(Some(client.application(&service).await?)) == [0, 0]).then_some(()))
    })
    .await?;

    let stopping = cluster.admin().client_at(&cluster, 2)?;
    let (mut stream, _) = stopping.attach_member(heartbeat(&service, 2), TIMEOUT).await?;
    cluster.stop(2).await?;
    let error = tokio::time::timeout(Duration::from_secs(10), stream.closed()).await?;
    assert!(error.message.contains("this node is stopping"), "{error:?}");
    assert_eq!(owners(Some(client.application(&service).await?)), [2, 2]);

    apply(&cluster, "notes", "shards: 3")?;
    let (_stream, status) = client.attach_member(heartbeat(&service, 2), TIMEOUT).await?;
    assert_eq!(owners(status.application), [2, 2, 2]);
    Ok(())
}
