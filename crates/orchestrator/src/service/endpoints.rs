//! `Endpoints.Watch` and `Groups.WatchEndpoints`: stream a service's endpoints, first in full and then as
//! deltas.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use machine::Query;
use machine::command::KeyValue;
use machine::outcome::Empty;
use machine::query::{QueryKind, QueryResult};
use node::rpc::RpcStream;
use node::{Core, KeySpace, ServerError};
use prost::Message;
use proto::v1;
use service_machine::Family;
use service_machine::record::{ENDPOINTS, TRAFFIC};
use tonic::Status;

use super::{Service, view};

/// See `Endpoints.Watch`.
pub(super) async fn watch(
    service: &Service,
    request: v1::WatchEndpointsRequest,
) -> Result<RpcStream<v1::EndpointsChange>, ServerError> {
    let core = &service.core;
    let space = service.space(&request.namespace, &request.name).await?;
    let range = (Bytes::from_static(ENDPOINTS.0), Bytes::from_static(ENDPOINTS.1));
    let first = if can_resume(core, &space, request.revision).await? {
        // Send an empty delta immediately, so that the client knows that the watch is established.
        v1::EndpointsChange {
            revision: request.revision,
            space: space.id.0,
            ..v1::EndpointsChange::default()
        }
    } else {
        let (revision, kvs) = view::read(core, &space, range.clone()).await?;
        let full = change(space.id.0, kvs).map_err(|status| ServerError::Internal {
            text: status.message().to_owned(),
        })?;
        v1::EndpointsChange {
            revision,
            whole: true,
            ..full
        }
    };
    let id = space.id.0;
    let changes = view::changes(core, &service.hub, &space, range, first.revision);
    let changes = changes.map(move |kvs| change(id, kvs?));
    let first = futures::stream::once(std::future::ready(Ok(first)));
    let service = service.clone();
    let all = first.chain(changes).and_then(move |change| {
        let (service, space) = (service.clone(), space.clone());
        async move { service.with_trust(&space, change).await }
    });
    if request.include_unknown {
        return Ok(Box::pin(all));
    }
    Ok(Box::pin(all.map(|change| change.map(without_unknown))))
}

fn without_unknown(mut change: v1::EndpointsChange) -> v1::EndpointsChange {
    let unknown: Vec<_> = change
        .endpoints
        .extract_if(.., |endpoint| endpoint.unknown)
        .collect();
    if !change.whole {
        change
            .gone
            .extend(unknown.iter().map(|endpoint| endpoint.instance));
    }
    change
}

/// See `Groups.WatchEndpoints`.
pub(super) async fn watch_filtered(
    service: &Service,
    mut request: v1::WatchGroupEndpointsRequest,
) -> Result<RpcStream<v1::EndpointsChange>, ServerError> {
    let Some(watched) = request.service.take() else {
        let text = "missing required field `service`".to_owned();
        return Err(ServerError::Invalid { text });
    };
    if !matches!(request.role.as_str(), "" | "primary" | "replica") {
        let text = format!("role must be `primary` or `replica`, got {:?}", request.role);
        return Err(ServerError::Invalid { text });
    }
    let mut filter = EndpointFilter { request, sent: None };
    let changes = watch(service, watched).await?.enumerate();
    Ok(Box::pin(changes.filter_map(move |(index, change)| {
        let change = change.map(|change| filter.apply(change));
        // The first message confirms the watch, even if it is empty.
        let is_skipped = index > 0 && change.as_ref().is_ok_and(is_empty);
        std::future::ready((!is_skipped).then_some(change))
    })))
}

fn is_empty(change: &v1::EndpointsChange) -> bool {
    change.endpoints.is_empty() && change.gone.is_empty() && change.traffic.is_none()
}

/// Restricts one stream to the endpoints of a component, shard and role.
struct EndpointFilter {
    request: v1::WatchGroupEndpointsRequest,
    /// The instances that the client has. Unknown on a resumed stream, which therefore reports every removal
    /// that might concern the client.
    sent: Option<BTreeSet<u64>>,
}

impl EndpointFilter {
    fn apply(&mut self, mut change: v1::EndpointsChange) -> v1::EndpointsChange {
        let filter = &self.request;
        // An instance can change its role, but never its group.
        change.endpoints.retain(|endpoint| {
            (filter.component.is_empty() || filter.component == endpoint.component)
                && filter.shard.is_none_or(|shard| shard == endpoint.shard)
        });
        let has_other_role =
            |endpoint: &mut v1::Endpoint| !filter.role.is_empty() && filter.role != endpoint.role;
        let others = change.endpoints.extract_if(.., has_other_role);
        change.gone.extend(others.map(|endpoint| endpoint.instance));
        if change.whole {
            self.sent = Some(BTreeSet::new());
        }
        if let Some(sent) = &mut self.sent {
            change.gone.retain(|instance| sent.remove(instance));
            sent.extend(change.endpoints.iter().map(|endpoint| endpoint.instance));
        }
        change
    }
}

/// Whether a watch can resume after `revision`. It cannot if the revision is compacted, or if it is in the
/// future and so belongs to a different history.
async fn can_resume(core: &Core, space: &KeySpace, revision: i64) -> Result<bool, ServerError> {
    if revision <= 0 {
        return Ok(false);
    }
    let query = Query {
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        kind: Some(QueryKind::Namespace(Empty {})),
        ..Query::default()
    };
    let response = core.query(space.partition, query, false).await?.response;
    Ok(match response.result {
        Some(QueryResult::Namespace(info)) => (info.compact_revision..=info.revision).contains(&revision),
        _ => false,
    })
}

/// Builds a change message from key-values. The last entry for each endpoint wins.
fn change(space: u32, kvs: Vec<KeyValue>) -> Result<v1::EndpointsChange, Status> {
    let corrupt =
        |error: prost::DecodeError| Status::data_loss(format!("cannot decode endpoint record: {error}"));
    let mut change = v1::EndpointsChange {
        space,
        ..v1::EndpointsChange::default()
    };
    let mut endpoints = BTreeMap::new();
    for pair in kvs {
        change.revision = change.revision.max(pair.mod_revision);
        if pair.key.as_ref() == TRAFFIC {
            change.traffic = Some(v1::Traffic::decode(pair.value).map_err(corrupt)?);
        } else if let Some(instance) = Family::Endpoint.number(&pair.key) {
            let endpoint = match pair.version {
                0 => None,
                _ => Some(v1::Endpoint::decode(pair.value).map_err(corrupt)?),
            };
            endpoints.insert(instance, endpoint);
        }
    }
    for (instance, endpoint) in endpoints {
        match endpoint {
            Some(endpoint) => change.endpoints.push(endpoint),
            None => change.gone.push(instance),
        }
    }
    Ok(change)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_change_to_each_endpoint_wins() {
        let endpoint = v1::Endpoint {
            instance: 7,
            address: "a:1".into(),
            ..v1::Endpoint::default()
        };
        let pair = |instance, version, mod_revision| KeyValue {
            key: Family::Endpoint.key(instance),
            value: endpoint.encode_to_vec().into(),
            version,
            mod_revision,
            ..KeyValue::default()
        };
        let message = change(
            3,
            vec![pair(7, 0, 5), pair(7, 1, 6), pair(8, 2, 6), pair(8, 0, 9)],
        );
        let message = message.expect("valid records");
        assert_eq!((message.revision, message.space), (9, 3));
        assert_eq!((message.endpoints, message.gone), (vec![endpoint], vec![8]));
        assert!(message.traffic.is_none());
    }

    #[test]
    fn endpoint_that_stops_matching_is_removed() {
        let request = v1::WatchGroupEndpointsRequest {
            service: None,
            component: "db".into(),
            shard: Some(0),
            role: "primary".into(),
        };
        let mut filter = EndpointFilter { request, sent: None };
        let mut apply = |whole, endpoints: &[(u64, &str, u32, &str)], gone: &[u64]| {
            let endpoint = |&(instance, component, shard, role): &(u64, &str, u32, &str)| v1::Endpoint {
                instance,
                component: component.into(),
                shard,
                role: role.into(),
                ..v1::Endpoint::default()
            };
            let change = filter.apply(v1::EndpointsChange {
                whole,
                endpoints: endpoints.iter().map(endpoint).collect(),
                gone: gone.to_vec(),
                ..v1::EndpointsChange::default()
            });
            let listed: Vec<u64> = change
                .endpoints
                .iter()
                .map(|endpoint| endpoint.instance)
                .collect();
            (listed, change.gone)
        };
        let all = [
            (1, "db", 0, "primary"),
            (2, "db", 0, "replica"),
            (3, "db", 1, "primary"),
            (4, "web", 0, "primary"),
        ];
        // After a resumption, the client may still have 2 as the primary.
        assert_eq!(apply(false, &all, &[9]), (vec![1], vec![9, 2]));
        assert_eq!(apply(true, &all, &[]), (vec![1], vec![]));
        assert_eq!(apply(false, &all[1..], &[9]), (vec![], vec![]));
        let swapped = [(1, "db", 0, "replica"), (2, "db", 0, "primary")];
        assert_eq!(apply(false, &swapped, &[]), (vec![2], vec![1]));
        assert_eq!(apply(false, &[], &[1, 2]), (vec![], vec![2]));
    }
}
