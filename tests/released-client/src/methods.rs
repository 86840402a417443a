//! The released methods of `holdfast_client::Client`, with their argument and result types. Compiled, never called.

#![allow(dead_code)]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::stream::BoxStream;
use holdfast_client::{
    BackupStream, Client, DuplexStream, EndpointFilter, EndpointStream, Error, HostStream, MapStream,
    MemberStream, NamespaceRestoreStream, NewNamespace, NewSnapshot, NodeId, Options, PartitionId,
    ProgressStream, PruneStream, ReplicaId, ServiceName, ServiceStream, SnapshotJobId, SnapshotJobStream,
    SnapshotSetId, VerifyStream, v1,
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

async fn access(client: &Client) {
    let _: Result<v1::WhoAmIResponse, Error> = client.who_am_i().await;
    let _: Result<v1::CanIResponse, Error> = client.can_i(any::<v1::CanIRequest>()).await;
    let _: Result<v1::AccessPolicy, Error> = client.access_policy().await;
    let _: Result<u64, Error> = client.set_access_enabled(any::<bool>()).await;
    let _: Result<u64, Error> = client.put_role(any::<v1::AccessRole>()).await;
    let _: Result<u64, Error> = client.delete_role(any::<&str>()).await;
    let _: Result<u64, Error> = client.bind(any::<v1::RoleBinding>()).await;
    let _: Result<u64, Error> = client.unbind(any::<v1::RoleBinding>()).await;
    let _: Result<v1::CreateTokenResponse, Error> =
        client.create_token(any::<v1::CreateTokenRequest>()).await;
    let _: Result<u64, Error> = client.revoke_token(any::<&str>()).await;
    let _: Result<u64, Error> = client.set_revoked(any::<&str>(), any::<bool>()).await;
    let _: Result<u64, Error> = client.set_rate_limit(any::<v1::RateLimit>()).await;
    let _: Result<v1::ListAuditResponse, Error> = client.audit(any::<v1::ListAuditRequest>()).await;
}

async fn backups(client: &Client) {
    let _: Result<v1::Operation, Error> = client.create_backup(any::<&ServiceName>()).await;
    let _: Result<Vec<v1::Backup>, Error> = client.backups(any::<&ServiceName>()).await;
    let _: Result<v1::Backup, Error> = client.backup(any::<&str>()).await;
    let _: Result<v1::DeleteBackupResponse, Error> = client.delete_backup(any::<&str>()).await;
    let _: Result<BackupStream<v1::UploadBackupResponse>, Error> = client
        .upload_backup_part(any::<BoxStream<'static, v1::UploadBackupRequest>>())
        .await;
    let _: Result<BackupStream<v1::BackupChunk>, Error> =
        client.download_backup_part(any::<v1::BackupPartRequest>()).await;
}

async fn changes(client: &Client) {
    let _: Result<v1::ChangePlan, Error> = client.preview_change(any::<v1::PreviewChangeRequest>()).await;
    let _: Result<Vec<v1::ChangePlan>, Error> = client.changes(any::<Option<&ServiceName>>()).await;
    let _: Result<v1::ChangePlan, Error> = client.change(any::<&ServiceName>(), any::<Option<u64>>()).await;
    let _: Result<v1::ServiceResponse, Error> = client
        .pause_change(any::<&ServiceName>(), any::<Option<u64>>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .resume_change(any::<&ServiceName>(), any::<Option<u64>>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .approve_change(any::<&ServiceName>(), any::<Option<u64>>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .abort_change(any::<&ServiceName>(), any::<Option<u64>>())
        .await;
}

async fn diagnostics(client: &Client) {
    let _: Result<v1::NodeDiagnostics, Error> = client.describe_node().await;
}

async fn entities(client: &Client) {
    let _: Result<Vec<u8>, Error> = client
        .call_entity(any::<&ServiceName>(), any::<v1::EntityCall>())
        .await;
    let _: Result<v1::Application, Error> = client.application(any::<&ServiceName>()).await;
    let _: Result<v1::EntityRoutes, Error> = client.entity_routes(any::<&ServiceName>()).await;
    let _: Result<v1::ListEntitiesResponse, Error> =
        client.list_entities(any::<v1::ListEntitiesRequest>()).await;
    let _: Result<v1::EntityInfo, Error> = client.entity(any::<&ServiceName>(), any::<&str>()).await;
    let _: Result<(), Error> = client.delete_entity(any::<&ServiceName>(), any::<&str>()).await;
    let _: Result<(), Error> = client.resume_entity(any::<&ServiceName>(), any::<&str>()).await;
    let _: Result<(), Error> = client
        .retry_parked(any::<&ServiceName>(), any::<&str>(), any::<Option<u64>>())
        .await;
    let _: Result<(), Error> = client
        .drop_parked(any::<&ServiceName>(), any::<&str>(), any::<Option<u64>>())
        .await;
}

async fn entity_store(client: &Client) {
    let _: Result<(MemberStream, v1::MemberStatus), Error> = client
        .attach_member(any::<v1::MemberHeartbeat>(), any::<Duration>())
        .await;
    let _: Result<v1::LoadEntitiesResponse, Error> =
        client.load_entities(any::<v1::LoadEntitiesRequest>()).await;
    let _: Result<v1::CommitEntitiesResponse, Error> =
        client.commit_entities(any::<v1::CommitEntitiesRequest>()).await;
    let _: Result<v1::ScanEntitiesResponse, Error> =
        client.scan_entities(any::<v1::ScanEntitiesRequest>()).await;
    let _: &Options = client.options();
    let _: Option<&_> = client.tls();
}

async fn guard(client: &Client) {
    let _: Result<v1::GuardPolicyResponse, Error> = client.put_guard_policy(any::<v1::GuardPolicy>()).await;
    let _: Result<v1::GuardPolicyResponse, Error> = client.delete_guard_policy(any::<&str>()).await;
    let _: Result<Vec<v1::GuardPolicy>, Error> = client.guard_policies().await;
    let _: Result<v1::GuardStatus, Error> = client.guard_status(any::<&ServiceName>()).await;
    let _: Result<v1::GuardDecision, Error> = client.check_guard(any::<v1::GuardCheckRequest>()).await;
    let _: Result<v1::GuardDecision, Error> = client.admit(any::<v1::AdmitRequest>()).await;
    let _: Result<v1::ServiceResponse, Error> = client.reset_guard(any::<&ServiceName>()).await;
    let _: Result<v1::ServiceResponse, Error> =
        client.request_override(any::<v1::RequestOverrideRequest>()).await;
    let _: Result<v1::ServiceResponse, Error> =
        client.approve_override(any::<&ServiceName>(), any::<u64>()).await;
    let _: Result<v1::ServiceResponse, Error> =
        client.revoke_override(any::<&ServiceName>(), any::<u64>()).await;
}

async fn hosts(client: &Client) {
    let _: Result<Vec<v1::Host>, Error> = client.hosts().await;
    let _: Result<v1::Host, Error> = client.set_host_draining(any::<u64>(), any::<bool>()).await;
    let _: Result<(), Error> = client.remove_host(any::<u64>()).await;
    let _: Result<HostStream, Error> = client
        .attach_host(any::<BoxStream<'static, v1::FromHost>>())
        .await;
}

async fn import(client: &Client) {
    let _: Result<v1::ImportNamespaceResponse, Error> =
        client.import_namespace(any::<v1::ImportNamespaceRequest>()).await;
}

async fn instances(client: &Client) {
    let _: Result<v1::ServiceResponse, Error> = client
        .set_instance_state(any::<&ServiceName>(), any::<u64>(), any::<v1::Wish>())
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
    let _: Result<v1::Job, Error> = client.report_job(any::<v1::TellJobRequest>()).await;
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

async fn secrets(client: &Client) {
    let _: Result<v1::Secret, Error> = client
        .set_secret(any::<&str>(), any::<&str>(), any::<Vec<u8>>())
        .await;
    let _: Result<Vec<v1::Secret>, Error> = client.secrets(any::<&str>()).await;
    let _: Result<(), Error> = client.delete_secret(any::<&str>(), any::<&str>()).await;
    let _: Result<v1::ReencryptSecretsResponse, Error> = client.reencrypt_secrets().await;
    let _: Result<BTreeMap<String, Vec<u8>>, Error> =
        client.resolve_secrets(any::<v1::ResolveSecretsRequest>()).await;
}

async fn services(client: &Client) {
    let _: Result<v1::ApplyServiceResponse, Error> =
        client.apply_service(any::<v1::ApplyServiceRequest>()).await;
    let _: Result<v1::ServiceView, Error> = client.service(any::<&ServiceName>()).await;
    let _: Result<Vec<v1::ServiceView>, Error> = client.services(any::<&str>()).await;
    let _: Result<ServiceStream, Error> = client.watch_service(any::<&ServiceName>()).await;
    let _: Result<v1::ServiceResponse, Error> = client
        .set_service_state(any::<&ServiceName>(), any::<v1::Desired>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .scale_service(any::<&ServiceName>(), any::<Option<u32>>())
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .rollback_service(any::<&ServiceName>(), any::<Option<u64>>())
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

async fn sites(client: &Client) {
    let _: Result<v1::SiteInfo, Error> = client.put_site(any::<v1::PutSiteRequest>()).await;
    let _: Result<Vec<v1::SiteInfo>, Error> = client.sites().await;
    let _: Result<v1::SiteInfo, Error> = client.set_site_draining(any::<&str>(), any::<bool>()).await;
    let _: Result<(), Error> = client.remove_site(any::<&str>()).await;
    let _: Result<Vec<v1::Explanation>, Error> =
        client.explain(any::<&ServiceName>(), any::<Option<u64>>()).await;
    let _: Result<v1::RebalanceResponse, Error> = client.rebalance(any::<v1::RebalanceRequest>()).await;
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

async fn stateful(client: &Client) {
    let _: Result<Vec<v1::Volume>, Error> = client.volumes(any::<Option<&ServiceName>>()).await;
    let _: Result<v1::ServiceResponse, Error> = client
        .attach_volume(any::<&ServiceName>(), any::<&str>(), any::<Option<u64>>())
        .await;
    let _: Result<v1::ServiceResponse, Error> =
        client.delete_volume(any::<&ServiceName>(), any::<&str>()).await;
    let _: Result<v1::ServiceResponse, Error> = client.promote_service(any::<&ServiceName>()).await;
    let _: Result<Vec<v1::GroupInfo>, Error> = client.topology(any::<&ServiceName>()).await;
    let _: Result<v1::ServiceResponse, Error> = client
        .switchover(
            any::<&ServiceName>(),
            any::<&str>(),
            any::<u32>(),
            any::<Option<u64>>(),
        )
        .await;
    let _: Result<v1::ServiceResponse, Error> = client
        .skip_hook(any::<&ServiceName>(), any::<&str>(), any::<u32>())
        .await;
    let _: Result<EndpointStream, Error> = client
        .watch_group_endpoints(any::<&ServiceName>(), any::<EndpointFilter>())
        .await;
}

async fn handles(client: &Client) {
    let _: Result<Client, Error> = client.with_endpoints(any::<[&str; 1]>());
    let _: Client = client.forced();
    let _: Vec<String> = client.endpoints();
    let _: Result<Client, Error> = client.for_endpoint(any::<&str>());
    let _: Result<etcd_client::Client, Error> = client.kv(any::<&str>()).await;
    let _: Result<etcd_client::Client, Error> =
        client.kv_as(any::<&str>(), any::<&str>(), any::<&str>()).await;
    let _: Result<v1::OpenSessionResponse, Error> = client.open_session().await;
}

async fn replication(client: &Client) {
    let _: Result<v1::Replication, Error> = client.replication().await;
    let _: Result<v1::Replication, Error> = client
        .set_replication(any::<Option<u32>>(), any::<Option<u64>>())
        .await;
    let _: Result<u64, Error> = client.remove_destroyed_node(any::<NodeId>()).await;
    let _: Result<v1::PartitionRecovery, Error> = client
        .recover_partition(any::<v1::RecoverPartitionRequest>())
        .await;
}

async fn joining(client: &Client) {
    let _: Result<v1::CreateJoinTokenResponse, Error> = client
        .create_host_token(any::<v1::CreateHostTokenRequest>())
        .await;
    let _: Result<v1::JoinHostResponse, Error> = client.join_host(any::<v1::JoinHostRequest>()).await;
    let _: Result<Client, Error> = client.following(any::<&Path>());
    let _: Vec<String> = holdfast_client::read_endpoints(any::<&Path>());
}

async fn tasks(client: &Client, task: &ServiceName) {
    let _: Result<v1::Run, Error> = client.start_run(task, any::<&str>()).await;
    let _: Result<v1::Run, Error> = client.cancel_run(task, any::<u64>(), any::<bool>()).await;
    let _: Result<v1::ListRunsResponse, Error> = client.runs(task).await;
}

async fn workloads(client: &Client, service: &ServiceName) {
    let inputs: BoxStream<'static, v1::ExecInput> = any();
    let _: Result<DuplexStream<v1::ExecOutput>, Error> = client.exec(any::<v1::ExecStart>(), inputs).await;
    let _: Result<v1::ServiceUsage, Error> = client.usage(service).await;
    let _: Result<v1::Operation, Error> = client.drill_backup(service).await;
    let _: Result<v1::Backup, Error> = client.backup_at(any::<&str>(), any::<u64>()).await;
    let _: Result<v1::CheckReplayResponse, Error> =
        client.check_replay(any::<v1::CheckReplayRequest>()).await;
    let _: Result<v1::ListServicesResponse, Error> = client.available_services(any::<&str>()).await;
    let _: Result<v1::ListChangesResponse, Error> = client.available_changes(Some(service)).await;
    let _: Result<v1::ListVolumesResponse, Error> = client.available_volumes(Some(service)).await;
    let _: Result<v1::ServiceResponse, Error> = client
        .delete_managed_service(service, any::<Option<v1::ManagingResource>>())
        .await;
}

async fn routing(client: &Client, namespace: &str) {
    let _: Result<v1::ListRoutesResponse, Error> = client.routes(any::<u64>()).await;
    let _: Result<Vec<u8>, Error> = client.route_certificate(any::<&ServiceName>()).await;
    let _: Result<v1::AllowedHostNames, Error> =
        client.allow_host_names(namespace, any::<Vec<String>>()).await;
    let _: Result<v1::AllowedHostNames, Error> = client.allowed_host_names(namespace).await;
    let _: Result<v1::Allowances, Error> = client.set_allowances(namespace, any::<v1::Allowances>()).await;
    let _: Result<v1::Allowances, Error> = client.allowances(namespace).await;
}
