//! The state machine's extension for services: their desired state, their instances and their in-progress operations.
//! It is pure, like crate `machine`.
//!
//! Users record the desired state (`Apply`, `SetDesired`, `Scale`, ...). The service's *owner* reconciles it
//! with what hosts report. The owner is the leader of the service's partition, or an external controller if
//! the spec says so. It commits each `Step` before acting on it, and agents receive only committed state, so
//! the next owner can resume from the records alone.
//!
//! `apply` checks that every step comes from the current owner, was planned from the current
//! generation, and makes only transitions that [`state`] allows. See docs/design/services.md.
//!
//! The records match the messages in `proto/holdfast/v1/services.proto` tag for tag and use the same field
//! names.

mod apply;
pub mod backup;
pub mod change;
pub mod command;
pub mod container;
pub mod defaults;
mod derived;
pub mod drill;
mod extension;
pub mod group;
pub mod guard;
mod instance;
mod invariant;
pub mod job;
pub mod load;
pub mod managed;
pub mod operation;
pub mod policy;
pub mod read;
pub mod reason;
pub mod record;
mod records;
pub mod safety;
pub mod schedule;
pub mod secret;
pub mod spec;
pub mod state;
mod succession;
pub mod task;
mod template;
pub mod upgrade;
pub mod validation;
pub mod volume;
pub mod workload;
mod workload_tls;

pub use command::{Change, GroupStep, Reconcile, ServiceCommand, Step};
pub use extension::{EXTENSION, MACHINE};
pub use group::{Group, GroupId};
pub use job::{Job, JobState};
pub use load::Load;
pub use machine::apply::truncate_text;
pub use operation::{Operation, OperationState};
pub use reason::{ReasonKind, StopReason};
pub use record::{
    Endpoint, Event, Family, HostFailure, IdAllocators, Instance, InstanceIntent, Owner, Rollout, Service,
    Status, Version,
};
pub use records::{EntitySchemas, ServiceRecords, instance_name};
pub use spec::Spec;
pub use state::{Cause, Desired, Health, InstanceState, MISSING_ON_HOST, PRIMARY_DOWN, Phase};
pub use validation::ValidationError;
pub use volume::{Volume, VolumeId};
pub use workload_tls::ISSUES_CERTIFICATES;
