//! Checks that every field of a service file is gated on a cluster version.
//!
//! During a rolling upgrade, a controller that does not know a field drops it, and its replica diverges. The test sets
//! each field and enum value of `holdfast.v1.Spec` in turn, also within a component. `version_gates.txt` lists the
//! released ones. Any other one must require a version above that of the previous release.

use std::collections::BTreeSet;

use machine::testing::{SPACE, command};
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use service_machine::command::Apply;
use service_machine::{Change, MACHINE};

/// The cluster version of the release whose fields `version_gates.txt` lists.
const RELEASED_VERSION: u32 = 15;

/// A message in which only the fields on one path are set.
struct Sample {
    message: DynamicMessage,
    /// `Message.field` for each field on the path, and last `Enum.VALUE` if it ends at an enum.
    path: Vec<String>,
}

/// Returns a sample for each field of `descriptor` and of the messages within it.
fn samples(descriptor: &MessageDescriptor, is_component: bool) -> Vec<Sample> {
    let mut all = Vec::new();
    for field in descriptor.fields() {
        let name = format!("{}.{}", descriptor.name(), field.name());
        let has_components = name == "Spec.components";
        if has_components && is_component {
            continue;
        }
        for (value, inner) in values(&field, is_component || has_components) {
            let mut message = DynamicMessage::new(descriptor.clone());
            message.set_field(&field, contain(&field, value));
            let path = [name.clone()].into_iter().chain(inner).collect();
            all.push(Sample { message, path });
        }
    }
    all
}

/// Returns the values to try for one element of a field, each with the path within it.
fn values(field: &FieldDescriptor, is_component: bool) -> Vec<(Value, Vec<String>)> {
    let scalar = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            return values(&entry.map_entry_value_field(), is_component);
        }
        Kind::Message(message) => {
            let nested = samples(&message, is_component).into_iter();
            let nested = nested.map(|sample| (Value::Message(sample.message), sample.path));
            let empty = (Value::Message(DynamicMessage::new(message)), Vec::new());
            return [empty].into_iter().chain(nested).collect();
        }
        Kind::Enum(kind) => {
            let values = kind.values().filter(|value| value.number() != 0);
            let name = |value: &str| vec![format!("{}.{value}", kind.name())];
            return values
                .map(|value| (Value::EnumNumber(value.number()), name(value.name())))
                .collect();
        }
        Kind::Bool => Value::Bool(true),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(1),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(1),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(1),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(1),
        Kind::Float => Value::F32(1.0),
        Kind::Double => Value::F64(1.0),
        Kind::String => Value::String("x".into()),
        Kind::Bytes => Value::Bytes("x".into()),
    };
    vec![(scalar, Vec::new())]
}

/// Wraps an element in the list or the map that `field` is.
fn contain(field: &FieldDescriptor, value: Value) -> Value {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let key = entry
                .map_entry_key_field()
                .default_value()
                .into_map_key()
                .unwrap();
            Value::Map([(key, value)].into())
        }
        _ if field.is_list() => Value::List(vec![value]),
        _ => value,
    }
}

fn required_version(spec: &DynamicMessage) -> u32 {
    let apply = Apply {
        spec: spec.transcode_to().unwrap(),
        ..Apply::default()
    };
    let command = command(SPACE, Change::Apply(Box::new(apply)).into());
    MACHINE.properties(&command).unwrap().min_cluster_version.0
}

#[test]
fn every_unreleased_field_is_gated() {
    let released: BTreeSet<&str> = include_str!("version_gates.txt").lines().collect();
    let pool = DescriptorPool::decode(holdfast_api::v1::FILE_DESCRIPTOR_SET).unwrap();
    let mut errors = Vec::new();
    for sample in samples(&pool.get_message_by_name("holdfast.v1.Spec").unwrap(), false) {
        let is_released = sample.path.iter().all(|name| released.contains(name.as_str()));
        if !is_released && required_version(&sample.message) <= RELEASED_VERSION {
            errors.push(sample.path.join(" > "));
        }
    }
    assert!(
        errors.is_empty(),
        "raise min_cluster_version in ServiceCommand::properties for:\n{}",
        errors.join("\n")
    );
}
