//! The other items that the release has added, with their argument and result types. Compiled, never called.

#![allow(dead_code)]

use std::fmt::Debug;
use std::hash::Hash;

use holdfast_client::{Client, Denial, EndpointStream, Error, MapStream, ServiceName, v1};
use holdfast_entity::{
    Caller, Context, Effects, Entities, HandlerError, Handlers, Invocation, TestKit, TypeInfo, async_trait,
    message_outcome, message_update,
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
