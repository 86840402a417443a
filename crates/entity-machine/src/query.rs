//! Queries on an entity application. The leader serves them, because they depend on its clock.

use bytes::Bytes;

use super::{
    Application, Entity, EntityOptions, Finished, Member, Message, Outcome, RequestState, Response, State,
    Step, Usage, Wake,
};
use machine::outcome::Empty;
use machine::query::QueryKind;
use machine::record::encode;

/// Number of point reads up to which a load counts as cheap.
const CHEAP_LOAD: usize = 64;

/// A query on the entities of a service.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EntityQuery {
    #[prost(oneof = "EntityQueryKind", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub kind: Option<EntityQueryKind>,
}

impl EntityQuery {
    /// Whether it may read many records.
    pub fn is_scan(&self) -> bool {
        match &self.kind {
            Some(EntityQueryKind::Load(load)) => load.entities.len() > CHEAP_LOAD,
            Some(EntityQueryKind::Scan(_) | EntityQueryKind::List(_) | EntityQueryKind::Journals(_)) => true,
            Some(EntityQueryKind::Application(_) | EntityQueryKind::Get(_) | EntityQueryKind::Result(_))
            | None => false,
        }
    }
}

/// The kinds of [`EntityQuery`], with the fields of [`EntityQueryResult`] that each sets.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum EntityQueryKind {
    /// Sets `members`, `usage`, `quota_bytes` and `options`. Fails with `NotFound` if there is no service.
    #[prost(message, tag = "1")]
    Application(Empty),
    /// Sets `loaded` and `died_ms`.
    #[prost(message, tag = "2")]
    Load(Load),
    /// Sets `wakes`, `next` and `low_water`.
    #[prost(message, tag = "3")]
    Scan(Scan),
    /// Sets `entities` and `next`, which is the name to continue after, or else `finished`.
    #[prost(message, tag = "4")]
    List(List),
    /// Sets `entities` to the named one, with its journals. Fails with `NotFound` if it has no record.
    #[prost(string, tag = "5")]
    Get(String),
    /// Sets `request_state`, `outcome` and `progress`. Fails with `NotFound` if the request is unknown.
    #[prost(message, tag = "6")]
    Result(RequestId),
    /// Sets `entities`, `journals` and `next`, which is the name to continue at.
    #[prost(message, tag = "7")]
    Journals(OpenJournals),
}

/// Reads running invocations with their state and their steps; see `CheckReplayRequest` in `entity_store.proto`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct OpenJournals {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(string, tag = "2")]
    pub first: String,
    #[prost(uint32, tag = "3")]
    pub first_step: u32,
}

/// Names a caller's request.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RequestId {
    #[prost(string, tag = "1")]
    pub entity: String,
    #[prost(string, tag = "2")]
    pub request_id: String,
}

impl From<EntityQueryKind> for QueryKind {
    fn from(kind: EntityQueryKind) -> QueryKind {
        QueryKind::Entity(encode(&EntityQuery { kind: Some(kind) }))
    }
}

/// Reads entities for their owner.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Load {
    #[prost(fixed64, tag = "1")]
    pub member: u64,
    #[prost(message, repeated, tag = "2")]
    pub entities: Vec<LoadOne>,
}

/// One entity of a [`Load`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct LoadOne {
    #[prost(string, tag = "1")]
    pub entity: String,
    /// The version whose state the member already has.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// Whether to return the messages that are due.
    #[prost(bool, tag = "3")]
    pub messages: bool,
    /// Whether the member can run invocations.
    #[prost(bool, tag = "4")]
    pub journals: bool,
    #[prost(uint32, tag = "5")]
    pub first_step: u32,
    /// The requests to look up.
    #[prost(message, repeated, tag = "6")]
    pub requests: Vec<Response>,
    /// Whether the member knows signals and patches.
    #[prost(bool, tag = "7")]
    pub signals: bool,
    /// Whether it knows children and the other steps with an action.
    #[prost(bool, tag = "8")]
    pub children: bool,
}

/// Lists a member's entities that have messages or stay active.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Scan {
    #[prost(fixed64, tag = "1")]
    pub member: u64,
    #[prost(bool, tag = "2")]
    pub keep_active: bool,
    #[prost(bytes = "bytes", tag = "3")]
    pub from: Bytes,
    #[prost(uint32, tag = "4")]
    pub limit: u32,
}

/// Lists entities by name.
#[derive(Clone, PartialEq, prost::Message)]
pub struct List {
    #[prost(string, tag = "1")]
    pub prefix: String,
    #[prost(string, tag = "2")]
    pub after: String,
    #[prost(uint32, tag = "3")]
    pub limit: u32,
    /// Whether to list only entities with parked messages.
    #[prost(bool, tag = "4")]
    pub parked: bool,
    /// Whether to list only entities with a running invocation.
    #[prost(bool, tag = "5")]
    pub running: bool,
    /// Whether to list the history instead.
    #[prost(bool, tag = "6")]
    pub finished: bool,
}

/// The result of an [`EntityQuery`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct EntityQueryResult {
    /// For `Application` the partition clock, and otherwise the application's. Always set.
    #[prost(uint64, tag = "1")]
    pub clock_ms: u64,
    /// Set by `Application`, `List` and `Get`.
    #[prost(message, required, tag = "2")]
    pub application: Application,
    #[prost(message, repeated, tag = "3")]
    pub members: Vec<Member>,
    #[prost(message, required, tag = "4")]
    pub usage: Usage,
    #[prost(message, optional, tag = "5")]
    pub options: Option<EntityOptions>,
    #[prost(message, repeated, tag = "6")]
    pub loaded: Vec<Loaded>,
    #[prost(message, repeated, tag = "7")]
    pub wakes: Vec<Wake>,
    #[prost(message, repeated, tag = "8")]
    pub entities: Vec<NamedEntity>,
    #[prost(bytes = "bytes", tag = "9")]
    pub next: Bytes,
    #[prost(bytes = "bytes", tag = "10")]
    pub low_water: Bytes,
    /// [`Usage::died_ms`].
    #[prost(uint64, tag = "11")]
    pub died_ms: u64,
    #[prost(enumeration = "RequestState", tag = "12")]
    pub request_state: i32,
    #[prost(message, optional, tag = "13")]
    pub outcome: Option<Outcome>,
    /// Set by `Get`: the first steps of the running and parked invocations.
    #[prost(message, repeated, tag = "14")]
    pub journals: Vec<Journal>,
    #[prost(bytes = "bytes", tag = "15")]
    pub progress: Bytes,
    #[prost(message, repeated, tag = "16")]
    pub finished: Vec<Finished>,
    #[prost(uint64, tag = "17")]
    pub quota_bytes: u64,
}

/// Steps of one invocation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Journal {
    #[prost(uint64, tag = "1")]
    pub invocation: u64,
    #[prost(message, repeated, tag = "2")]
    pub steps: Vec<Step>,
    /// The number of the next step that exists, or 0 if these are the last.
    #[prost(uint32, tag = "3")]
    pub next_page: u32,
}

/// An entity as its owner needs it; see `LoadedEntity` in `entity_store.proto`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Loaded {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(uint64, tag = "2")]
    pub version: u64,
    #[prost(message, optional, tag = "3")]
    pub state: Option<State>,
    #[prost(string, tag = "4")]
    pub stopped: String,
    #[prost(uint64, tag = "5")]
    pub suspended_ms: u64,
    #[prost(bool, tag = "6")]
    pub keep_active: bool,
    #[prost(message, repeated, tag = "7")]
    pub messages: Vec<Message>,
    #[prost(uint64, optional, tag = "8")]
    pub wake_in_ms: Option<u64>,
    #[prost(message, optional, tag = "9")]
    pub running: Option<Message>,
    #[prost(message, optional, tag = "10")]
    pub journal: Option<Journal>,
    #[prost(bytes = "bytes", repeated, tag = "11")]
    pub responses: Vec<Bytes>,
}

/// An entity's record with its name.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NamedEntity {
    #[prost(string, tag = "1")]
    pub name: String,
    /// In a listing, it has no state data, pending messages or payloads.
    #[prost(message, required, tag = "2")]
    pub record: Entity,
    /// Size of the state.
    #[prost(uint64, tag = "3")]
    pub state_bytes: u64,
    /// Number of pending messages.
    #[prost(uint32, tag = "4")]
    pub pending: u32,
}

impl NamedEntity {
    pub(crate) fn new(name: &str, record: Entity) -> NamedEntity {
        NamedEntity {
            name: name.to_owned(),
            state_bytes: record.state.as_ref().map_or(0, |state| state.data.len() as u64),
            pending: u32::try_from(record.pending()).unwrap_or(u32::MAX),
            record,
        }
    }
}
