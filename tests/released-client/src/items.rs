//! The released types, fields, constants, functions and trait implementations. Compiled, never called.

#![allow(dead_code)]

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::str::FromStr;
use std::time::Duration;

use holdfast_client::{
    Client, EndpointStream, Error, ErrorKind, HostStream, MapStream, NamespaceRestoreStream, NewNamespace,
    NewSnapshot, NodeId, Options, PartitionId, ProgressStream, PruneStream, ReplicaId, ResponseStream,
    ServiceName, ServiceStream, SnapshotJobId, SnapshotJobStream, SnapshotSetId, Spread, VerifyStream, chain,
    connect_kv, ignore_not_found, metadata, v1,
};

/// Stands for an argument of type `T`.
pub fn any<T>() -> T {
    unreachable!("this code is only compiled")
}

fn is_id<T: Copy + Ord + Hash + Debug + Default + Display + FromStr<Err = std::num::ParseIntError>>(_: T) {}
fn is_name<T: Clone + Ord + Hash + Debug + Display + FromStr<Err = String>>(_: T) {}
fn is_settings<T: Clone + Debug + Default>(_: T) {}
fn is_comparable<T: Clone + Debug + Eq>(_: T) {}
fn is_copy<T: Copy + Debug + Eq>(_: T) {}
fn is_hashable<T: Hash>(_: T) {}
fn is_shared<T: Clone + Send + Sync + 'static>(_: T) {}
fn is_error<T: std::error::Error>(_: T) {}

fn traits() {
    is_id(NodeId(any::<u64>()));
    is_id(PartitionId(any::<u32>()));
    is_id(PartitionId::META);
    is_id(ReplicaId(any::<u64>()));
    is_id(SnapshotJobId(any::<u64>()));
    is_id(SnapshotSetId(any::<u64>()));
    is_name(ServiceName::new("namespace", "name"));
    is_settings(any::<Options>());
    is_settings(NewNamespace::named("name"));
    is_settings(any::<NewSnapshot>());
    is_comparable(any::<NewNamespace>());
    is_comparable(any::<NewSnapshot>());
    is_copy([Spread::Sticky, Spread::RoundRobin]);
    is_hashable(any::<ErrorKind>());
    is_shared(any::<Client>());
    is_shared(any::<Error>());
    is_error(any::<Error>());
}

fn fields(options: Options, namespace: NewNamespace, snapshot: NewSnapshot, service: ServiceName) {
    let _: [Duration; 3] = [options.timeout, options.connect_timeout, options.attempt_timeout];
    let _: (Spread, usize, bool) = (options.spread, options.first, options.env.is_none());
    let _: (String, u64, bool) = (namespace.name, namespace.quota_bytes, namespace.create_only);
    let _: (i64, u64) = (namespace.retain_revisions, namespace.retain_ms);
    let _: (Vec<PartitionId>, String) = (snapshot.partitions, snapshot.namespace);
    let _: (u64, BTreeMap<PartitionId, u64>) = (snapshot.min_log_index, snapshot.min_log_indexes);
    let _: BTreeMap<String, String> = snapshot.labels;
    let _: [String; 2] = [service.namespace, service.name];
}

fn errors(error: Error) {
    let _: String = chain(&error);
    let _: &'static str = error.kind.advice();
    let _: (&'static str, String) = (error.operation, error.message);
    let _: (Option<String>, Option<Duration>) = (error.endpoint, error.retry_after);
    let _: Result<Option<u8>, Error> = ignore_not_found(any::<Result<u8, Error>>());
    is_copy([
        ErrorKind::Invalid,
        ErrorKind::NotFound,
        ErrorKind::Refused,
        ErrorKind::Retry,
        ErrorKind::Unavailable,
        ErrorKind::Unknown,
        ErrorKind::SessionExpired,
        ErrorKind::Denied,
        ErrorKind::Unsupported,
        ErrorKind::Corrupt,
        ErrorKind::Internal,
    ]);
}

const METADATA: [&str; 8] = [
    metadata::NAMESPACE,
    metadata::CLUSTER,
    metadata::REQUEST_ID,
    metadata::REQUEST_ID_FALLBACK,
    metadata::DETAIL,
    metadata::RETRY_AFTER_MS,
    metadata::NOT_SENT,
    metadata::SESSION_EXPIRED,
];

async fn connections(client: &Client) {
    let _: Result<Client, Error> = Client::new(any::<Vec<String>>(), any::<Options>());
    let _: Vec<String> = client.endpoints();
    let _: Result<Client, Error> = client.for_endpoint("endpoint");
    let _: Result<etcd_client::Client, Error> = client.kv("namespace").await;
    let _: Result<etcd_client::Client, Error> = connect_kv(["endpoint"], "namespace", any::<Options>()).await;
    let _: Result<HostStream, Error> = client.attach_host(futures::stream::empty::<v1::FromHost>()).await;
    let _: Result<v1::OpenSessionResponse, Error> = client.open_session().await;
}

async fn streams() {
    let _: ResponseStream<v1::Progress> = any::<ProgressStream>();
    let _: ResponseStream<v1::ServiceView> = any::<ServiceStream>();
    let _: ResponseStream<v1::EndpointsChange> = any::<EndpointStream>();
    let _: ResponseStream<v1::SnapshotJob> = any::<SnapshotJobStream>();
    let _: ResponseStream<v1::VerifiedSnapshot> = any::<VerifyStream>();
    let _: ResponseStream<v1::NamespaceRestore> = any::<NamespaceRestoreStream>();
    let _: ResponseStream<v1::PrunedSnapshots> = any::<PruneStream>();
    let _: Result<Option<v1::Progress>, Error> = any::<ProgressStream>().next().await;
    let _: Result<Option<v1::ToHost>, Error> = any::<HostStream>().next().await;
    let _: Result<v1::Map, Error> = any::<MapStream>().next().await;
}
