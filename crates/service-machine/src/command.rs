//! Commands for services. Users set the desired state, and only the service's owner writes the steps that
//! implement it.

mod backup;
mod guard;
mod job;
mod operation;

pub use self::backup::{StartBackup, StartRestore};
use super::change::{BeginRebalance, ControlPlan, PlanUpdate};
use super::group::{Group, GroupId, SwitchoverRequest};
use super::guard::Initiator;
use super::load::{Load, Report};
use super::managed::{ManagingResource, Requester};
use super::operation::Operation;
use super::record::{Instance, InstanceIntent, Status};
use super::safety::SafetyCheck;
use super::spec::Spec;
use super::state::Desired;
use super::task::{Prerequisite, StartRun};
use super::volume::{Volume, VolumeId};
pub use guard::{Admit, CheckRequest, OverrideId, RequestOverride, SetPolicies};
pub use job::{CancelJob, ClaimJob, ReportJob, SubmitJob};
use machine::apply::refusal_with_detail;
use machine::command::Body;
use machine::outcome::{Empty, Refusal, RefusalKind};
use machine::record::encode;
pub use operation::{Advance, Begin, Cancel, Expire};

/// A change to the service whose key space the command addresses.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ServiceCommand {
    #[prost(
        oneof = "Change",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, \
                27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39, 40"
    )]
    pub change: Option<Change>,
    /// Applies the change whatever its hazards.
    #[prost(bool, tag = "100")]
    pub force: bool,
    /// Who has requested the change. The guard treats `None` as anonymous.
    #[prost(message, optional, tag = "101")]
    pub initiator: Option<Initiator>,
    /// If the command creates the service, its first copy of the cluster policies.
    #[prost(message, optional, tag = "102")]
    pub policies: Option<SetPolicies>,
    /// The resource on whose behalf the service is applied or deleted.
    #[prost(message, optional, tag = "103")]
    pub managed_by: Option<ManagingResource>,
    /// See `holdfast.v1.ApplyServiceRequest.take_over`.
    #[prost(bool, tag = "104")]
    pub take_over: bool,
    /// Set once the cluster has the version for it.
    #[prost(message, optional, tag = "105")]
    pub check: Option<SafetyCheck>,
}

impl From<Change> for ServiceCommand {
    fn from(change: Change) -> ServiceCommand {
        ServiceCommand {
            change: Some(change),
            ..ServiceCommand::default()
        }
    }
}

impl From<ServiceCommand> for Body {
    fn from(command: ServiceCommand) -> Body {
        Body::Service(encode(&command))
    }
}

impl From<Change> for Body {
    fn from(change: Change) -> Body {
        ServiceCommand::from(change).into()
    }
}

/// The kinds of service command.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Change {
    /// Creates the service or adds a version. A spec equal to the desired one adds no version. Replies
    /// `Allocated` with the version number.
    #[prost(message, tag = "1")]
    Apply(Box<Apply>),
    /// Runs, pauses or deletes the service. Deletion cannot be undone.
    #[prost(message, tag = "2")]
    SetDesired(SetDesired),
    /// Overrides the number of instances, or with `None` returns to the spec's number.
    #[prost(message, tag = "3")]
    Scale(Scale),
    /// Returns to an earlier version. Replies `Allocated` with its number.
    #[prost(message, tag = "4")]
    Rollback(Rollback),
    /// Restarts all instances.
    #[prost(message, tag = "5")]
    Restart(Restart),
    /// Sets the desired state of one instance.
    #[prost(message, tag = "6")]
    Instance(SetInstanceIntent),
    /// Claims ownership. Fails with `Stale` while another owner's claim is valid. Replies `Allocated` with
    /// the owner epoch.
    #[prost(message, tag = "7")]
    Claim(Claim),
    /// Applies the owner's next step atomically. Fails with `StaleEpoch` for a former owner, and with `Stale`
    /// if it was planned from another generation.
    #[prost(message, tag = "8")]
    Step(Step),
    /// Starts an operation, or returns the existing one with the same token. Replies `Allocated` with its id.
    #[prost(message, tag = "9")]
    Begin(Begin),
    /// Advances or ends an operation.
    #[prost(message, tag = "10")]
    Advance(Advance),
    /// Requests cancellation of an operation.
    #[prost(message, tag = "11")]
    Cancel(Cancel),
    /// Records a load report from a load balancer or an instance.
    #[prost(message, tag = "12")]
    Report(Report),
    /// Stores an external owner's autoscaler state.
    #[prost(message, tag = "13")]
    PutState(PutState),
    /// Submits a job, or returns the existing one with the same token. Replies `Allocated` with its id.
    #[prost(message, tag = "14")]
    SubmitJob(SubmitJob),
    /// Claims the next job for a worker, or returns the one it holds. Replies `Allocated` with the job's id,
    /// or 0 if none is available.
    #[prost(message, tag = "15")]
    ClaimJob(ClaimJob),
    /// Renews a worker's claim or records the job's result. Fails with `Stale` if the worker no longer holds
    /// the job.
    #[prost(message, tag = "16")]
    ReportJob(ReportJob),
    /// Cancels a job. Its worker finds out on its next report.
    #[prost(message, tag = "17")]
    CancelJob(CancelJob),
    /// Fails an operation that the leader found past its deadline. Has no effect if the operation has ended
    /// or is not overdue.
    #[prost(message, tag = "18")]
    Expire(Expire),
    /// Removes an instance and scales down by one. Replies `Allocated` with the new desired number of
    /// instances.
    #[prost(message, tag = "19")]
    Remove(Remove),
    /// Like `Step`, and also changes groups and volumes.
    #[prost(message, tag = "20")]
    Reconcile(Box<Reconcile>),
    /// Replaces an instance by one that uses a retained volume. Replies `Allocated` with the new instance's id.
    #[prost(message, tag = "21")]
    AttachVolume(AttachVolume),
    /// Releases a retained volume, so that its host erases it.
    #[prost(message, tag = "22")]
    DeleteVolume(VolumeId),
    /// Lets a canary update continue.
    #[prost(message, tag = "23")]
    Promote(Empty),
    /// Requests another primary for a group. Replies `Allocated` with the group's current term.
    #[prost(message, tag = "24")]
    Switchover(Switchover),
    /// Declares a group's pending lifecycle hook successful.
    #[prost(message, tag = "25")]
    SkipHook(GroupId),
    /// Starts a backup, unless one is in progress. Replies `Allocated` with the id of its operation.
    #[prost(message, tag = "26")]
    StartBackup(StartBackup),
    /// Replaces the service's copy of the cluster policies, unless that copy is newer.
    #[prost(message, tag = "27")]
    SetPolicies(SetPolicies),
    /// Checks a request that is recorded elsewhere, such as the drain of a host, and attributes the permits for that
    /// action to its initiator.
    #[prost(message, tag = "28")]
    CheckRequest(CheckRequest),
    /// Decides on a disruption by the infrastructure, and takes a permit or requests a switchover. Replies
    /// `Decision`, also for a denial.
    #[prost(message, tag = "29")]
    Admit(Admit),
    /// Ends a halt, and clears the history of permits.
    #[prost(message, tag = "30")]
    Reset(Empty),
    /// Adds an override that awaits approval. Replies `Allocated` with its id.
    #[prost(message, tag = "31")]
    RequestOverride(RequestOverride),
    /// Puts an override into effect.
    #[prost(message, tag = "32")]
    ApproveOverride(OverrideId),
    /// Removes an override.
    #[prost(message, tag = "33")]
    RevokeOverride(OverrideId),
    /// Opens a plan that moves instances. Replies `Allocated` with its id.
    #[prost(message, tag = "34")]
    BeginRebalance(BeginRebalance),
    /// Pauses, resumes, approves or aborts a plan. Replies `Allocated` with its id.
    #[prost(message, tag = "35")]
    ControlPlan(ControlPlan),
    /// Starts or ends maintenance mode.
    #[prost(bool, tag = "36")]
    SetMaintenance(bool),
    /// Starts a restore drill, unless one is in progress. Replies `Allocated` with the id of its operation.
    #[prost(message, tag = "37")]
    StartDrill(Empty),
    /// Commits a run of a task, or returns the existing one with the same token. Replies `Allocated` with its id.
    #[prost(message, tag = "38")]
    StartRun(StartRun),
    /// Records how far the task has got that the desired version waits for.
    #[prost(message, tag = "39")]
    SetPrerequisite(Prerequisite),
    /// Replaces the service's instances by new ones that load a backup.
    #[prost(message, tag = "40")]
    StartRestore(StartRestore),
}

impl ServiceCommand {
    /// Who applies or deletes the service.
    pub fn requester(&self) -> Requester<'_> {
        Requester {
            resource: self.managed_by.as_ref(),
            takes_over: self.take_over,
        }
    }

    /// Whether applying the command a second time, even after other commands, is harmless. Commands that set a
    /// desired state do not qualify, because they would overwrite a newer one.
    pub fn is_repeatable(&self) -> bool {
        match &self.change {
            Some(Change::Apply(_) | Change::SetDesired(_) | Change::Scale(_) | Change::Rollback(_)) => false,
            Some(Change::Instance(_) | Change::Remove(_) | Change::Advance(_) | Change::PutState(_))
            | None => false,
            Some(Change::AttachVolume(_) | Change::DeleteVolume(_) | Change::Promote(_)) => false,
            Some(Change::Switchover(_) | Change::SkipHook(_) | Change::StartBackup(_)) => false,
            Some(Change::StartDrill(_) | Change::StartRestore(_)) => false,
            Some(Change::StartRun(_) | Change::SetPrerequisite(_)) => true,
            Some(Change::Reset(_) | Change::RequestOverride(_) | Change::RevokeOverride(_)) => false,
            Some(Change::BeginRebalance(_) | Change::ControlPlan(_) | Change::SetMaintenance(_)) => false,
            Some(Change::SetPolicies(_) | Change::CheckRequest(_) | Change::Admit(_)) => true,
            Some(Change::Reconcile(_) | Change::ApproveOverride(_)) => true,
            Some(Change::SubmitJob(submit)) => !submit.token.is_empty(),
            Some(Change::Restart(_) | Change::Claim(_) | Change::Step(_) | Change::Begin(_)) => true,
            Some(Change::Cancel(_) | Change::Expire(_) | Change::Report(_)) => true,
            Some(Change::ClaimJob(_) | Change::ReportJob(_) | Change::CancelJob(_)) => true,
        }
    }
}

/// See [`Change::Apply`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Apply {
    /// Must have its defaults applied ([`Spec::with_defaults`]).
    #[prost(message, required, tag = "1")]
    pub spec: Spec,
    /// If not 0, the command fails with `Stale` unless this is the desired version.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// Fails with `AlreadyExists` if the service exists with a different spec.
    #[prost(bool, tag = "3")]
    pub create_only: bool,
    /// Who applied it; empty without a credential. It is not taken from the command's own principal, which format 8
    /// did not store.
    #[prost(string, tag = "4")]
    pub principal: String,
    /// Names the secrets' versions, or the recipe, if the leader applies them by itself. No caller would see a refusal, so it is
    /// recorded in [`super::Service::rotation_error`] instead.
    #[prost(string, tag = "5")]
    pub rotation: String,
}

impl Apply {
    /// Checks `create_only` and `version` against the desired version, which is `None` if the service does
    /// not exist.
    pub fn check_preconditions(&self, desired: Option<u64>) -> Option<Refusal> {
        let current = desired.unwrap_or(0);
        if desired.is_some() && self.create_only {
            let text = "service already exists with a different spec";
            return Some(refusal_with_detail(
                RefusalKind::AlreadyExists,
                text,
                current as i64,
            ));
        }
        let text = format!(
            "version conflict: expected version {}, but the desired version is {current}",
            self.version
        );
        (self.version != 0 && self.version != current)
            .then(|| refusal_with_detail(RefusalKind::Stale, text, current as i64))
    }
}

/// See [`Change::SetDesired`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SetDesired {
    #[prost(enumeration = "Desired", tag = "1")]
    pub desired: i32,
}

/// See [`Change::Scale`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Scale {
    #[prost(uint32, optional, tag = "1")]
    pub instances: Option<u32>,
}

/// See [`Change::Rollback`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Rollback {
    /// 0 selects the last known good version, which must differ from the desired one.
    #[prost(uint64, tag = "1")]
    pub version: u64,
}

/// See [`Change::Restart`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Restart {
    /// The new value of [`super::Service::restarts`]: one more than the caller has read, so a retry does not
    /// restart again.
    #[prost(uint64, tag = "1")]
    pub restarts: u64,
}

/// See [`Change::Instance`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SetInstanceIntent {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(enumeration = "InstanceIntent", tag = "2")]
    pub intent: i32,
}

/// See [`Change::Remove`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Remove {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
}

/// See [`Change::Claim`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Claim {
    /// The claimant's name. The current owner keeps its epoch when it claims again.
    #[prost(string, tag = "1")]
    pub owner: String,
    /// How long the claim is exclusive. With 0, another claimant can take over at any time.
    #[prost(uint64, tag = "2")]
    pub ttl_ms: u64,
    /// The cluster's restore epoch. If it is higher than the service's, hosts may have seen ids that were
    /// allocated after the snapshot, so the allocators jump ahead.
    #[prost(uint64, tag = "3")]
    pub restore_epoch: u64,
}

/// See [`Change::Step`]. Each record is given in full, with its new contents.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Step {
    /// The owner's epoch, used as a fencing token.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The [`super::Service::generation`] that the step was planned from.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// `None` leaves the status unchanged.
    #[prost(message, optional, tag = "3")]
    pub status: Option<Status>,
    /// Changed instances, and new ones with id 0.
    #[prost(message, repeated, tag = "4")]
    pub instances: Vec<Instance>,
    /// Ids of the instances to remove.
    #[prost(uint64, repeated, tag = "5")]
    pub removed: Vec<u64>,
    /// Changed operations. One with the next unallocated id is created.
    #[prost(message, repeated, tag = "6")]
    pub operations: Vec<Operation>,
    /// `None` leaves the autoscaler state unchanged.
    #[prost(message, optional, boxed, tag = "7")]
    pub load: Option<Box<Load>>,
    /// Rolls back to this version because the desired one failed; 0 for no rollback.
    #[prost(uint64, tag = "8")]
    pub version: u64,
    /// Takes only the template from `version`, and keeps the desired settings.
    #[prost(bool, tag = "9")]
    pub keeps_settings: bool,
}

/// See [`Change::Reconcile`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reconcile {
    /// For a service with components it has no instances, because those belong to the groups.
    #[prost(message, required, tag = "1")]
    pub step: Step,
    #[prost(message, repeated, tag = "2")]
    pub groups: Vec<GroupStep>,
    /// New and changed volume records.
    #[prost(message, repeated, tag = "3")]
    pub volumes: Vec<Volume>,
    /// Volumes that have been erased, or that an instance uses again.
    #[prost(message, repeated, tag = "4")]
    pub removed_volumes: Vec<VolumeId>,
    /// The progress of change plans.
    #[prost(message, repeated, tag = "5")]
    pub plans: Vec<PlanUpdate>,
}

/// The changes to one group. A terminated group without instances is deleted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GroupStep {
    #[prost(message, required, tag = "1")]
    pub group: Group,
    /// Changed instances, and new ones with id 0.
    #[prost(message, repeated, tag = "2")]
    pub instances: Vec<Instance>,
    /// Ids of the instances to remove.
    #[prost(uint64, repeated, tag = "3")]
    pub removed: Vec<u64>,
}

/// See [`Change::AttachVolume`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct AttachVolume {
    #[prost(message, required, tag = "1")]
    pub volume: VolumeId,
    /// The instance to replace; 0 selects the one with the volume's ordinal.
    #[prost(uint64, tag = "2")]
    pub instance: u64,
}

/// See [`Change::Switchover`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Switchover {
    #[prost(message, required, tag = "1")]
    pub group: GroupId,
    #[prost(message, required, tag = "2")]
    pub request: SwitchoverRequest,
}

/// See [`Change::PutState`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutState {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub state: bytes::Bytes,
}
