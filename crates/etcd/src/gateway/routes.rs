//! The gateway's routes, which etcd declares with `google.api.http` options on its gRPC methods.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};

/// The methods by path, without the version prefix. Only a process that gets gateway requests builds this.
static ROUTES: LazyLock<BTreeMap<String, MethodDescriptor>> = LazyLock::new(|| {
    let descriptors: &[u8] = tonic::include_file_descriptor_set!("gateway");
    let pool = DescriptorPool::decode(descriptors).expect("the build generated the descriptors");
    let option = pool.get_extension_by_name("google.api.http");
    let option = option.expect("etcd's protocol imports the option");
    let mut routes = BTreeMap::new();
    for service in pool.services() {
        for method in service.methods() {
            let options = method.options();
            let rule = options.get_extension(&option);
            for path in rule.as_message().map(paths).unwrap_or_default() {
                routes.extend(without_version(&path).map(|path| (path.to_owned(), method.clone())));
            }
        }
    }
    routes
});

/// Returns the method that a request path maps to.
pub(super) fn find(path: &str) -> Option<&'static MethodDescriptor> {
    ROUTES.get(without_version(path)?)
}

fn without_version(path: &str) -> Option<&str> {
    Some(path.strip_prefix('/')?.split_once('/')?.1)
}

/// Returns the POST paths of an `HttpRule` and of its additional bindings.
fn paths(rule: &DynamicMessage) -> Vec<String> {
    let mut found = Vec::new();
    for (field, value) in rule.fields() {
        match field.name() {
            "post" => found.extend(value.as_str().map(str::to_owned)),
            "additional_bindings" => {
                let rules = value.as_list().unwrap_or_default().iter();
                found.extend(rules.filter_map(|rule| rule.as_message()).flat_map(paths));
            }
            _ => {}
        }
    }
    found
}
