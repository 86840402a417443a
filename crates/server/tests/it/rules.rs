//! The gate has a rule for exactly the methods that a controller serves.

use std::collections::BTreeMap;

use env::Env;
use prost::Message;
use prost_types::FileDescriptorProto;
use server::Controller;
use tonic::transport::Channel;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::controller::config;

/// The methods that reflection does not describe. Both stream.
const UNLISTED: [&str; 2] = [
    "/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

async fn reflect(channel: &Channel, query: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(query),
    };
    let mut client = ServerReflectionClient::new(channel.clone());
    let responses = client
        .server_reflection_info(futures::stream::iter([request]))
        .await;
    let response = responses
        .expect("opens")
        .into_inner()
        .message()
        .await
        .expect("responds");
    response
        .and_then(|response| response.message_response)
        .expect("a response")
}

/// Whether each served method streams, by path.
async fn served_methods(address: &str) -> BTreeMap<String, bool> {
    let channel = Channel::from_shared(format!("http://{address}")).expect("a valid address");
    let channel = channel.connect().await.expect("connects");
    let MessageResponse::ListServicesResponse(list) =
        reflect(&channel, MessageRequest::ListServices(String::new())).await
    else {
        panic!("not a list of services");
    };
    let mut methods = BTreeMap::from(UNLISTED.map(|path| (path.to_owned(), true)));
    for service in list.service {
        let MessageResponse::FileDescriptorResponse(files) =
            reflect(&channel, MessageRequest::FileContainingSymbol(service.name)).await
        else {
            panic!("not a file");
        };
        let file = FileDescriptorProto::decode(&files.file_descriptor_proto[0][..]).expect("a descriptor");
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                methods.insert(path, method.client_streaming() || method.server_streaming());
            }
        }
    }
    methods
}

#[tokio::test]
async fn every_method_has_a_rule_and_every_stream_ends_with_its_permissions() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path(), 1);
    server::init(
        &config,
        node::identity::Partitioning::fixed(1),
        &Env::production(),
    )
    .expect("initialises");
    let controller = Controller::start(config, Env::production())
        .await
        .expect("starts");
    let mut served = served_methods(controller.client_address()).await;
    controller.shutdown().await;
    // Reflection describes it, but only members serve it.
    served.remove("/holdfast.v1.EntityOwner/Call");
    for rule in auth::methods() {
        let streams = served.remove(&rule.path);
        let streams = streams.unwrap_or_else(|| panic!("{} is not served, or has two rules", rule.path));
        assert!(
            !streams || rule.is_long_lived || rule.is_public,
            "{} must be long-lived",
            rule.path
        );
        // These carry their own credential: a join token, or a certificate with proof of its key.
        let is_enrolment = [
            "/holdfast.v1.Certificates/Join",
            "/holdfast.v1.Certificates/JoinHost",
            "/holdfast.v1.Certificates/Renew",
        ]
        .contains(&rule.path.as_str());
        assert_eq!(
            rule.is_public,
            rule.path.starts_with("/grpc.") || is_enrolment,
            "{}",
            rule.path
        );
    }
    assert!(
        served.is_empty(),
        "add a rule in crates/auth/src/rules for {:?}",
        served.keys()
    );
}
