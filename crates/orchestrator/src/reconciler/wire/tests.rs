//! Fills every field of each API message from its descriptor, and checks that the state machine's record has
//! exactly the same fields.

use prost::encoding::{encode_key, encode_varint};
use prost::{Message, encoding::WireType};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use proto::v1;

use super::transcode;

/// The fields that a handler adds to a record, with their messages.
const ADDED_BY_HANDLERS: [(&str, &str); 2] = [("Endpoint", "tls_ca"), ("Endpoint", "tls_name")];

struct Descriptors(Vec<DescriptorProto>);

impl Descriptors {
    fn new() -> Descriptors {
        let files = FileDescriptorSet::decode(proto::v1::FILE_DESCRIPTOR_SET).expect("valid descriptor set");
        let ours = files
            .file
            .into_iter()
            .filter(|file| file.package() == "holdfast.v1");
        Descriptors(ours.flat_map(|file| file.message_type).collect())
    }

    fn message<'a>(&'a self, within: &'a DescriptorProto, name: &str) -> &'a DescriptorProto {
        let last = name.rsplit('.').next().unwrap_or_default();
        let nested = within.nested_type.iter().chain(&self.0);
        let mut named = nested.filter(|message| message.name() == last);
        named.next().unwrap_or_else(|| panic!("{name} has no descriptor"))
    }

    /// Encodes a message with every field set to a non-default value. `round` selects each oneof's member.
    fn fill(&self, message: &DescriptorProto, round: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        let is_stored =
            |field: &&FieldDescriptorProto| !ADDED_BY_HANDLERS.contains(&(message.name(), field.name()));
        for field in message.field.iter().filter(is_stored) {
            let is_choice = field.oneof_index.is_some() && !field.proto3_optional();
            let choices = message
                .field
                .iter()
                .filter(|other| other.oneof_index == field.oneof_index);
            let chosen = choices.clone().nth(round % choices.count().max(1));
            if !is_choice || chosen == Some(field) {
                self.put(message, field, round, &mut bytes);
            }
        }
        bytes
    }

    fn put(&self, within: &DescriptorProto, field: &FieldDescriptorProto, round: usize, bytes: &mut Vec<u8>) {
        let tag = field.number() as u32;
        let text = match field.r#type() {
            // A component contains a whole spec again.
            Type::Message if within.name() == "Component" => service_machine::Spec::default().encode_to_vec(),
            Type::Message => self.fill(self.message(within, field.type_name()), round),
            Type::String | Type::Bytes => b"x".to_vec(),
            _ if field.label() == Label::Repeated => vec![1],
            _ => {
                encode_key(tag, WireType::Varint, bytes);
                return encode_varint(1, bytes);
            }
        };
        encode_key(tag, WireType::LengthDelimited, bytes);
        encode_varint(text.len() as u64, bytes);
        bytes.extend(text);
    }
}

fn check<V: Message + Default, M: Message + Default + std::fmt::Debug>(name: &str) {
    let descriptors = Descriptors::new();
    let no_parent = DescriptorProto::default();
    let message = descriptors.message(&no_parent, name);
    for round in 0..3 {
        let bytes = descriptors.fill(message, round);
        let api_message = V::decode(bytes.as_slice()).expect("valid encoding");
        let record: M = transcode(&api_message);
        assert_eq!(
            record.encode_to_vec(),
            api_message.encode_to_vec(),
            "{name}: {record:?}"
        );
        let nested = service_machine::Spec::default();
        let shown = format!("{record:?}").replace(&format!("{nested:?}"), "");
        let defaults = [": 0,", ": 0 ", ": \"\"", "[]", "None,", "None ", "{}", "false"];
        let left = defaults.iter().find(|default| shown.contains(**default));
        assert_eq!(left, None, "the machine's {name} has more fields: {shown}");
    }
}

#[test]
fn api_messages_match_machine_records() {
    use service_machine as records;
    check::<v1::Spec, records::Spec>("Spec");
    check::<v1::Service, records::Service>("Service");
    check::<v1::Version, records::Version>("Version");
    check::<v1::Instance, records::Instance>("Instance");
    check::<v1::Endpoint, records::Endpoint>("Endpoint");
    check::<v1::Operation, records::Operation>("Operation");
    check::<v1::Event, records::Event>("Event");
    check::<v1::Load, records::Load>("Load");
    check::<v1::PrimaryChange, records::group::PrimaryChange>("PrimaryChange");
    check::<v1::Step, records::Step>("Step");
    check::<v1::GuardPolicy, records::policy::GuardPolicy>("GuardPolicy");
    check::<v1::GuardOverride, records::guard::Override>("GuardOverride");
    check::<v1::GuardDecision, records::guard::Decision>("GuardDecision");
}
