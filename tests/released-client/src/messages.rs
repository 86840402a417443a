//! The released types of module `v1`. Compiled, never called. `tests/compat` checks their fields and values.

#![allow(dead_code, unused_imports)]

use std::collections::BTreeMap;

use holdfast_client::v1::{
    AddReplicaRequest, AddReplicaResponse, AdvanceOperationRequest, ApplyServiceRequest,
    ApplyServiceResponse, Balance, BalanceRequest, BalanceResponse, BeginOperationRequest, Cause,
    CheckConsistencyRequest, CheckConsistencyResponse, ClaimJobRequest, ClaimOwnerRequest,
    ClaimOwnerResponse, CreateSnapshotRequest, Decision, DeleteNamespaceRequest, DeleteNamespaceResponse,
    Desired, EndOperationRequest, Endpoint, EndpointsChange, Event, ExecAsk, Fence, FromHost, GetMapRequest,
    GetSnapshotLimitsRequest, Health, Host, HostFacts, HostForget, HostHello, HostOrders, HostRequest,
    HostResponse, HostWelcome, HttpAsk, Instance, InstanceFact, InstanceState, Job, JobCounts, JobRequest,
    JobState, Journal, Last, Launch, ListHostsRequest, ListHostsResponse, ListJobsResponse,
    ListNamespacesRequest, ListNamespacesResponse, ListNodesRequest, ListNodesResponse,
    ListOperationsResponse, ListPartitionsRequest, ListPartitionsResponse, ListServicesRequest,
    ListServicesResponse, ListSnapshotJobsRequest, ListSnapshotJobsResponse, ListSnapshotSchedulesRequest,
    ListSnapshotSchedulesResponse, ListSnapshotSetsRequest, ListSnapshotSetsResponse, Load, LoadBucket,
    LoadReport, LogPiece, Map, Measure, Mode, Move, MoveReplicaRequest, Namespace, NamespaceRestore, Node,
    NodeRequest, NodeResponse, OpenSessionRequest, OpenSessionResponse, Operation, OperationRequest,
    OperationState, Order, Owner, Partition, PartitionSnapshot, Phase, PinSnapshotSetRequest, Placement,
    Port, Probe, ProcessState, Progress, PruneSnapshotsRequest, PrunedSnapshots, PutAutoscalerStateRequest,
    PutNamespaceRequest, PutNamespaceResponse, ReadLog, ReadLogRequest, RemoveInstanceRequest, Replica,
    ReplicaHash, ReplicaRequest, ReplicaResponse, ReportLoadRequest, RestartServiceRequest, Restarts,
    RestoreNamespaceRequest, RollbackServiceRequest, Rollout, ScaleServiceRequest, Scaling, ScalingSchedule,
    Service, ServiceRequest, ServiceResponse, ServiceStatus, ServiceView, Session, SetFrozenRequest,
    SetFrozenResponse, SetHostLeavingRequest, SetSnapshotLimitsRequest, SetSnapshotScheduleRequest,
    SlotRange, SnapshotJob, SnapshotJobRequest, SnapshotLimits, SnapshotSchedule, SnapshotSet,
    SnapshotSetRequest, SnapshotTask, Spec, StatusRequest, StatusResponse, Step, StepRequest,
    SubmitJobRequest, Target, TellJobRequest, ToHost, Traffic, TransferLeaderRequest, TransferLeaderResponse,
    Trouble, Update, VerifiedSnapshot, VerifySnapshotRequest, Version, WantInstanceRequest,
    WantServiceRequest, WatchEndpointsRequest, Window, Wish, agents_client, agents_server, cluster_client,
    cluster_server, endpoints_client, endpoints_server, from_host, instances_client, instances_server,
    jobs_client, jobs_server, name, operations_client, operations_server, probe, services_client,
    services_server, snapshots_client, snapshots_server, to_host,
};

fn is_serializable<T: serde::Serialize>(_: &T) {}

/// What depends on the code generator's options and not on `proto/`.
fn generator_options(host: Host, operation: Operation) {
    is_serializable(&host);
    let _: BTreeMap<String, String> = host.labels;
    let _: Vec<u8> = operation.data;
    let _: String = name(Phase::Running.as_str_name());
}
