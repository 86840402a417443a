//! The two Rust servers of counters, each a mode of this program: a member, and a stateless service on etcd. Both
//! speak `EntityOwner`, so they have the same callers.

use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;
use holdfast_client::v1;
use holdfast_client::v1::entity_owner_server::{EntityOwner, EntityOwnerServer};
use holdfast_entity::{App, Context, Entities, EntityType, RouteSource, Router, RouterOptions};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};
use tonic::{Request, Response, Status, async_trait};

use super::{CALL_TIMEOUT, STATE, counter};
use crate::kv::Connection;
use crate::measure::{BATCH, put_with_retry};
use crate::system::System;
use crate::{load, ports};

/// The only argument that makes this program run as a member.
pub const MEMBER: &str = "entity-member";
/// The first argument that makes it run as the stateless service. The listen address and etcd's endpoints follow.
pub const STATELESS: &str = "stateless-counters";

#[derive(Default, Serialize, Deserialize)]
struct Counter {
    count: i64,
}

impl Counter {
    async fn add(&mut self, _: &mut Context, amount: i64) -> holdfast_entity::Result<i64> {
        self.count += amount;
        Ok(self.count)
    }

    async fn get(&mut self, _: &mut Context, (): ()) -> holdfast_entity::Result<i64> {
        Ok(self.count)
    }
}

fn this_program(mode: &str) -> anyhow::Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("locate the current executable")?);
    command.arg(mode).stdin(Stdio::null()).kill_on_drop(true);
    Ok(command)
}

/// The command that starts a member.
pub fn member() -> anyhow::Result<Command> {
    this_program(MEMBER)
}

/// Hosts counters until SIGTERM.
pub async fn serve_member() -> anyhow::Result<()> {
    let counters = EntityType::<Counter>::new("counter")
        .method("add", Counter::add)
        .method("get", Counter::get);
    Ok(App::new().entity(counters).run().await?)
}

/// Writes `counters` counters to etcd and starts the stateless service. Returns its process and a caller.
pub async fn start_stateless(etcd: &System, counters: u64) -> anyhow::Result<(Child, Entities)> {
    let mut connection = Connection::open(&etcd.endpoints[0]).await?;
    for first in (0..counters).step_by(BATCH) {
        let numbers = (first..counters).take(BATCH);
        let kvs = numbers.map(|number| (counter(number).into(), STATE.into()));
        put_with_retry(&mut connection, kvs.collect()).await?;
    }
    let port = ports::free().await?;
    let address = format!("127.0.0.1:{port}");
    let child = this_program(STATELESS)?
        .arg(&address)
        .args(&etcd.endpoints)
        .spawn()
        .context("start the stateless service")?;
    ports::wait_listening("the stateless service", port).await?;
    let router = Router::new(FixedRoute(format!("http://{address}")), RouterOptions::default());
    Ok((child, Entities::from(router).with_timeout(CALL_TIMEOUT)))
}

/// Routes all calls to one URL.
struct FixedRoute(String);

#[async_trait]
impl RouteSource for FixedRoute {
    async fn routes(&self) -> Result<v1::EntityRoutes, holdfast_entity::Error> {
        let member = v1::ApplicationMember {
            id: 1,
            address: self.0.clone(),
            ..Default::default()
        };
        let application = v1::Application {
            generation: 1,
            shards: vec![v1::ShardOwner { member: 1, epoch: 1 }],
            members: vec![member],
            ..Default::default()
        };
        Ok(v1::EntityRoutes {
            application: Some(application),
            ticket: Vec::new(),
            ticket_ttl_ms: types::entity::ENTITY_TICKET_MS,
        })
    }
}

/// Serves until it is killed.
pub async fn serve_stateless(address: &str, etcd: &[String]) -> anyhow::Result<()> {
    let service = Stateless {
        etcd: load::connect(etcd, etcd.len()).await?,
        calls: AtomicUsize::new(0),
    };
    let address = address.parse().context("parse the listen address")?;
    let routes = tonic::transport::Server::builder().add_service(EntityOwnerServer::new(service));
    routes.serve(address).await.context("serve")
}

struct Stateless {
    etcd: Vec<Connection>,
    calls: AtomicUsize,
}

impl Stateless {
    async fn add(&self, call: v1::EntityCall) -> anyhow::Result<Vec<u8>> {
        let mut etcd = self.etcd[self.calls.fetch_add(1, Ordering::Relaxed) % self.etcd.len()].clone();
        let amount: i64 = serde_json::from_slice(&call.payload)?;
        let key = call.entity.into_bytes();
        loop {
            let found = etcd.get(key.clone(), false).await?;
            let stored = found.kvs.first().context("no such counter")?;
            let mut counter: Counter = serde_json::from_slice(&stored.value)?;
            counter.count += amount;
            let value = serde_json::to_vec(&counter)?;
            if etcd.swap(key.clone(), stored.mod_revision, value).await?.0 {
                return Ok(serde_json::to_vec(&counter.count)?);
            }
        }
    }
}

#[async_trait]
impl EntityOwner for Stateless {
    async fn call(&self, request: Request<v1::OwnerRequest>) -> Result<Response<v1::OwnerResponse>, Status> {
        let added = self.add(request.into_inner().call.unwrap_or_default()).await;
        let payload = added.map_err(|error| Status::internal(format!("{error:#}")))?;
        Ok(Response::new(v1::OwnerResponse {
            payload,
            ..Default::default()
        }))
    }
}
