//! The released items that the other programs do not name, with their argument and result types. Compiled, never called.

#![allow(dead_code)]

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use holdfast_client::{Client, Denial, EndpointStream, Error, MapStream, ServiceName, v1};
use holdfast_entity::{
    Caller, Context, Effects, Entities, EntityType, HandlerError, Handlers, Invocation, Step, TestKit,
    TypeInfo, async_trait, message_outcome, message_update,
};

/// Stands for an argument of type `T`.
fn any<T>() -> T {
    unreachable!("this code is only compiled")
}

fn is_key<T: Copy + Debug + Eq + Hash>(_: T) {}
fn is_copy<T: Copy>(_: T) {}

fn errors(error: &Error) {
    let _: Option<Denial> = error.denial();
    is_key([
        Denial::Permission,
        Denial::NoCredential,
        Denial::BadCredential,
        Denial::Other,
    ]);
}

fn callers(entities: &Entities, kit: &TestKit, context: &Context) {
    is_copy([Caller::Outside(entities), Caller::Handler(context)]);
    let _: [Caller<'_>; 3] = [entities.into(), kit.into(), context.into()];
}

fn messages(call: &v1::EntityCall) {
    let _: v1::EntityUpdate = message_update(call);
    let _: Result<(), holdfast_entity::Error> = message_outcome(call, any::<v1::UpdateResult>());
}

/// Stands for a program's own implementation, which overrides the provided methods.
struct Custom;

#[async_trait]
impl Handlers for Custom {
    fn types(&self) -> Vec<TypeInfo> {
        any()
    }

    async fn invoke(&self, _: Invocation) -> Result<Effects, HandlerError> {
        any()
    }

    fn methods(&self) -> Vec<String> {
        any()
    }

    fn is_durable(&self, _kind: &str, _method: &str) -> bool {
        any()
    }

    async fn wait_until_running(&self) {}
}

async fn cluster(client: &Client) {
    let operation: v1::move_slots_request::Operation = any();
    let _: Result<v1::SlotMove, Error> = client.move_slots(operation, any::<bool>()).await;
    let _: Result<Vec<v1::SlotMove>, Error> = client.slot_moves().await;
    let _: Result<v1::SlotMove, Error> = client.cancel_slot_move(any::<u64>()).await;
    let _: Result<v1::AutoPartitioning, Error> = client.auto_partitioning().await;
    let _: Result<v1::AutoPartitioning, Error> = client.set_auto_partitioning(any::<bool>()).await;
    let _: Result<v1::RestorableTimes, Error> = client.restorable_times().await;
    let _: MapStream = client.watch_map().nodes_only();
}

async fn certificates(client: &Client) {
    let request: v1::CreateJoinTokenRequest = any();
    let _: Result<v1::CreateJoinTokenResponse, Error> = client.create_join_token(request).await;
    let _: Result<v1::IssuedCertificate, Error> = client.join(any::<v1::JoinClusterRequest>()).await;
    let request: v1::RenewCertificateRequest = any();
    let _: Result<v1::IssuedCertificate, Error> = client.renew_certificate(request).await;
}

async fn services(client: &Client, service: &ServiceName) {
    let _: Result<v1::CapacityResponse, Error> = client.capacity().await;
    let _: Result<(), Error> = client.release_orphan(any::<v1::ReleaseOrphanRequest>()).await;
    let _: Result<v1::ServiceResponse, Error> = client.set_maintenance(service, any::<bool>()).await;
    let _: Result<EndpointStream, Error> = client.watch_endpoints_with_unknown(service).await;
}

async fn entities(client: &Client, service: &ServiceName, entity: &str, id: &str) {
    let message: Option<u64> = any();
    let _: Result<(), Error> = client.force_retry_parked(service, entity, message).await;
    let _: Result<v1::EntityResult, Error> = client.entity_result(service, entity, id).await;
    let _: Result<v1::CanceledMessages, Error> = client.cancel_entity_request(service, entity, id).await;
    let request: v1::CancelMessagesRequest = any();
    let _: Result<v1::CanceledMessages, Error> = client.cancel_entity_messages(request).await;
}

async fn workflow(context: &Context, timeout: Duration) -> holdfast_entity::Result<bool> {
    let step: Step<'_> = context.step("charge").argument(1).attempts(3).timeout(timeout);
    let _: String = step.run(|key: String| async { Ok(key) }).await?;
    context.set_progress("charged")?;
    let _: bool = context.patched("patch");
    context.deprecate_patch("patch");
    context.allow_cancel();
    match context.wait_for("approval", timeout).await {
        Err(error) if error.is_timed_out() => Ok(false),
        approved => Ok(approved?),
    }
}

async fn signals(
    entities: &Entities,
    entity: &str,
    id: &str,
) -> Result<Option<String>, holdfast_entity::Error> {
    entities.signal(entity, id, "approval", true).await?;
    entities.progress(entity, id).await
}

async fn replays(client: &Client, service: &ServiceName) -> Result<(), holdfast_entity::Error> {
    let _: EntityType<u64> = EntityType::new("type").block_when_parked(true);
    let _: TestKit = any::<TestKit>().with_replay(false);
    holdfast_entity::check_replay(client, service, &Custom).await
}
