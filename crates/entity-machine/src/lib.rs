//! The state machine's extension for entities: durable actors whose state is stored here and whose code runs in the
//! members of an application. It is pure, like crate `machine`.
//!
//! An application's records are in its service's key space, but outside the revisions. [`EntityCommand`] changes them and
//! [`EntityQuery`] reads them. docs/design/entities.md explains the protocol.
//!
//! Invariants, checked by [`machine::Machine::check`]:
//!
//! - Each shard's owner is a member, or 0.
//! - The index records are exactly those that [`Entity::index_keys`] derives.
//! - An entity that has a deliverable message is in the due index, and its mailbox is sorted by due time.
//! - An entity's [`Overflow`] counts its overflow records, and it has a message in its record if it has any there.
//! - Each [`Step`] belongs to a running or parked [`Invocation`].
//! - [`Usage`] counts the records, and no version or message id exceeds its sequence.

mod apply;
mod clock;
mod command;
mod execute;
mod extension;
mod history;
mod invariant;
mod journal;
mod keys;
mod query;
pub mod read;
mod record;
mod responses;

pub use command::{
    Action, ActionKind, Assign, Cancel, CancelResult, Commit, CommitResult, Disconnect, EntityChange,
    EntityCommand, Failure, Heartbeat, Import, ImportedRecord, InvocationStart, InvocationUpdate, Manage,
    ManageKind, ReplayVerdict, Response, SCHEDULES_VERSION, Update, UpdateResult, UpdateStatus, Wake,
};
pub use extension::EXTENSION;
pub use history::Finished;
pub use journal::{Cancellation, Invocation, Permit, Retry, Signal, Step, StepKind, StepRef, Wait};
pub use query::{
    EntityQuery, EntityQueryKind, EntityQueryResult, Journal, List, Load, LoadOne, Loaded, NamedEntity,
    OpenJournals, RequestId, Scan,
};
pub use record::{
    Application, Entity, FAILED, Handover, Member, Message, Overflow, Shard, State, Strategy, Supervision,
    TERMINATED, Usage,
};
pub use responses::{ErrorKind, Outcome, OutcomeError, RequestState};
pub use service_machine::spec::EntityOptions;
