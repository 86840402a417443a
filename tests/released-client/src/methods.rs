//! The released methods of `Client`, with their argument and result types. Compiled, never called.

#![allow(dead_code)]

use client::{
    Client, EndpointStream, Error, MapStream, NamespaceRestoreStream, NewNamespace, NewSnapshot, NodeId,
    PartitionId, ProgressStream, PruneStream, ReplicaId, ServiceName, ServiceStream, SnapshotJobId,
    SnapshotJobStream, SnapshotSetId, VerifyStream, v1,
};

use crate::items::any;

async fn cluster(client: &Client) {
    let _: Result<v1::StatusResponse, Error> = client.status().await;
    let _: Result<Vec<v1::Node>, Error> = client.nodes().await;
    let _: Result<Vec<v1::Partition>, Error> = client.partitions(any::<&[PartitionId]>()).await;
    let _: Result<v1::Map, Error> = client.map().await;
    let _: MapStream = client.watch_map();
    let _: Result<NodeId, Error> = client
        .transfer_leader(any::<PartitionId>(), any::<NodeId>())
        .await;
    let _: Result<v1::BalanceResponse, Error> = client.balance(any::<bool>()).await;
    let _: Result<u64, Error> = client.set_frozen(any::<bool>()).await;
    let _: Result<v1::AddReplicaResponse, Error> = client
        .add_replica(any::<PartitionId>(), any::<NodeId>(), any::<bool>())
        .await;
    let _: Result<u64, Error> = client
        .promote_replica(any::<PartitionId>(), any::<ReplicaId>())
        .await;
    let _: Result<u64, Error> = client
        .remove_replica(any::<PartitionId>(), any::<ReplicaId>())
        .await;
    let _: Result<ProgressStream, Error> = client
        .move_replica(any::<PartitionId>(), any::<NodeId>(), any::<NodeId>())
        .await;
    let _: Result<ProgressStream, Error> = client.drain_node(any::<NodeId>()).await;
    let _: Result<u64, Error> = client.undrain_node(any::<NodeId>()).await;
    let _: Result<u64, Error> = client.remove_node(any::<NodeId>()).await;
    let _: Result<Vec<v1::Namespace>, Error> = client.namespaces().await;
    let _: Result<v1::Namespace, Error> = client.put_namespace(any::<NewNamespace>()).await;
    let _: Result<v1::DeleteNamespaceResponse, Error> = client.delete_namespace(any::<&str>()).await;
    let _: Result<v1::CheckConsistencyResponse, Error> = client.check_consistency(any::<PartitionId>()).await;
}

async fn hosts(client: &Client) {
    let _: Result<Vec<v1::Host>, Error> = client.hosts().await;
    let _: Result<v1::Host, Error> = client.set_host_leaving(any::<u64>(), any::<bool>()).await;
    let _: Result<(), Error> = client.remove_host(any::<u64>()).await;
}

async fn instances(client: &Client) {
    let _: Result<v1::ServiceResponse, Error> = client
        .want_instance(any::<&ServiceName>(), any::<u64>(), any::<v1::Wish>())
        .await;
    let _: Result<v1::ServiceResponse, Error> =
        client.remove_instance(any::<&ServiceName>(), any::<u64>()).await;
    let _: Result<v1::LogPiece, Error> = client
        .read_log(any::<&ServiceName>(), any::<u64>(), any::<Option<u64>>())
        .await;
}

async fn jobs(client: &Client) {
    let _: Result<v1::Job, Error> = client
        .submit_job(any::<&ServiceName>(), any::<&str>(), any::<&str>())
        .await;
    let _: Result<Option<v1::Job>, Error> = client
        .claim_job(any::<&ServiceName>(), any::<&str>(), any::<u64>(), any::<u64>())
        .await;
    let _: Result<v1::Job, Error> = client.tell_job(any::<v1::TellJobRequest>()).await;
    let _: Result<v1::Job, Error> = client.cancel_job(any::<&ServiceName>(), any::<u64>()).await;
    let _: Result<v1::Job, Error> = client.job(any::<&ServiceName>(), any::<u64>()).await;
    let _: Result<Vec<v1::Job>, Error> = client.jobs(any::<&ServiceName>()).await;
}

async fn operations(client: &Client) {
    let _: Result<v1::Operation, Error> = client.begin_operation(any::<v1::BeginOperationRequest>()).await;
    let _: Result<v1::Operation, Error> = client
        .advance_operation(any::<v1::AdvanceOperationRequest>())
        .await;
    let _: Result<v1::Operation, Error> = client.complete_operation(any::<v1::EndOperationRequest>()).await;
    let _: Result<v1::Operation, Error> = client.fail_operation(any::<v1::EndOperationRequest>()).await;
    let _: Result<v1::Operation, Error> = client.cancel_operation(any::<&ServiceName>(), any::<u64>()).await;
    let _: Result<v1::Operation, Error> = client.operation(any::<&ServiceName>(), any::<u64>()).await;
    let _: Result<Vec<v1::Operation>, Error> = client.operations(any::<&ServiceName>()).await;
}

async fn services(client: &Client) {
    let _: Result<v1::ApplyServiceResponse, Error> =
        client.apply_service(any::<v1::ApplyServiceRequest>()).await;
    let _: Result<v1::ServiceView, Error> = client.service(any::<&ServiceName>()).await;
    let _: Result<Vec<v1::ServiceView>, Error> = client.services(any::<&str>()).await;
    let _: Result<ServiceStream, Error> = client.watch_service(any::<&ServiceName>()).await;
    let _: Result<v1::ServiceResponse, Error> = client
        .want_service(any::<&ServiceName>(), any::<v1::Desired>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .scale_service(any::<&ServiceName>(), any::<Option<u32>>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .roll_back_service(any::<&ServiceName>(), any::<Option<u64>>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client.restart_service(any::<&ServiceName>()).await;
    let _: Result<v1::ServiceResponse, Error> = client
        .report_load(any::<&ServiceName>(), any::<v1::LoadReport>())
        .await;
    let _: Result<u64, Error> = client
        .claim_service(any::<&ServiceName>(), any::<&str>(), any::<u64>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .step_service(any::<&ServiceName>(), any::<v1::Step>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .put_autoscaler_state(any::<&ServiceName>(), any::<u64>(), any::<Vec<u8>>())
        .await;
    let _: Result<EndpointStream, Error> = client.watch_endpoints(any::<&ServiceName>()).await;
}

async fn snapshots(client: &Client) {
    let _: Result<SnapshotJobStream, Error> = client.create_snapshot(any::<NewSnapshot>()).await;
    let _: Result<SnapshotJobStream, Error> = client.watch_snapshot_job(any::<SnapshotJobId>()).await;
    let _: Result<Vec<v1::SnapshotJob>, Error> = client.snapshot_jobs(any::<bool>()).await;
    let _: Result<v1::SnapshotJob, Error> = client.cancel_snapshot_job(any::<SnapshotJobId>()).await;
    let _: Result<v1::ListSnapshotSetsResponse, Error> = client.snapshot_sets().await;
    let _: Result<v1::SnapshotSet, Error> = client.snapshot_set(any::<Option<SnapshotSetId>>()).await;
    let _: Result<v1::SnapshotSet, Error> = client
        .pin_snapshot_set(any::<SnapshotSetId>(), any::<bool>())
        .await;
    let _: Result<PruneStream, Error> = client.prune_snapshots(any::<bool>()).await;
    let _: Result<VerifyStream, Error> = client
        .verify_snapshot_set(any::<SnapshotSetId>(), any::<&[PartitionId]>(), any::<u32>())
        .await;
    let _: Result<NamespaceRestoreStream, Error> = client
        .restore_namespace(any::<v1::RestoreNamespaceRequest>())
        .await;
    let _: Result<Vec<v1::SnapshotSchedule>, Error> = client.snapshot_schedules().await;
    let _: Result<v1::SnapshotSchedule, Error> =
        client.set_snapshot_schedule(any::<v1::SnapshotSchedule>()).await;
    let _: Result<(), Error> = client.remove_snapshot_schedule(any::<&str>()).await;
    let _: Result<v1::SnapshotLimits, Error> = client.snapshot_limits().await;
    let _: Result<v1::SnapshotLimits, Error> = client.set_snapshot_limits(any::<v1::SnapshotLimits>()).await;
}
