//! Entities: actors whose state lives in Holdfast and whose code runs in your processes.
//!
#![doc = include_str!("../README.md")]

mod app;
pub mod bridge;
mod client;
mod context;
mod entity;
mod error;
mod handlers;
mod keys;
mod member;
mod permits;
mod rehearsal;
mod replay;
mod replay_check;
mod request;
mod router;
mod schedule;
mod steps;
mod testing;
mod ticket;
mod trace;
mod typed;
mod unknown_fields;

pub use app::App;
pub use client::Entities;
pub use context::{Child, Context, Step};
pub use entity::{EntityType, Handler, Notification, Result, State, Supervision, reject};
pub use error::{Error, ErrorKind};
pub use handlers::{
    ACTIVATE, EXPIRE, Effects, FAILED, HandlerError, Handlers, Invocation, SINGLETON_ID, TERMINATED, TypeInfo,
};
/// The names of entities, their shards and their limits.
pub use holdfast_api::id::entity as limits;
/// The messages of `holdfast.v1`.
pub use holdfast_api::v1;
pub use member::{Incoming, Member, MemberOptions, MemberStats};
pub use replay_check::check_replay;
pub use request::{message_outcome, message_update};
pub use router::{RouteSource, Router, RouterOptions, check_call};
pub use schedule::Schedule;
pub use testing::TestKit;
pub use ticket::Ticket;
/// The attribute for implementations of [`Handlers`] and [`RouteSource`].
pub use tonic::async_trait;
pub use typed::Caller;
