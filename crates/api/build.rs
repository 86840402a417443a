//! Generates `holdfast.v1` with a protobuf compiler written in Rust, so that users need no `protoc`. The
//! `proto/` directory of this package links to the repository's files.

use std::error::Error;
use std::path::PathBuf;

const FILES: [&str; 18] = [
    "holdfast/v1/cluster.proto",
    "holdfast/v1/snapshots.proto",
    "holdfast/v1/workloads.proto",
    "holdfast/v1/services.proto",
    "holdfast/v1/stateful.proto",
    "holdfast/v1/backups.proto",
    "holdfast/v1/security.proto",
    "holdfast/v1/policies.proto",
    "holdfast/v1/sites.proto",
    "holdfast/v1/changes.proto",
    "holdfast/v1/guard.proto",
    "holdfast/v1/entities.proto",
    "holdfast/v1/entity_store.proto",
    "holdfast/v1/diagnostics.proto",
    "holdfast/v1/statistics.proto",
    "holdfast/v1/tasks.proto",
    "holdfast/v1/access.proto",
    "holdfast/v1/routing.proto",
];

/// The enum fields, which are numbers in messages and names in JSON, each with its serializer in `v1::named`.
const NAMED: [(&str, &str); 26] = [
    ("Target.measure", "measure"),
    ("Roles.election", "election"),
    ("Update.mode", "mode"),
    ("Traffic.balance", "balance"),
    ("Service.desired", "desired"),
    ("WantServiceRequest.desired", "desired"),
    ("ServiceStatus.phase", "phase"),
    ("ServiceStatus.health", "health"),
    ("Rollout.mode", "mode"),
    ("Instance.state", "instance_state"),
    ("Instance.cause", "cause"),
    ("Instance.wish", "wish"),
    ("WantInstanceRequest.wish", "wish"),
    ("Operation.state", "operation_state"),
    ("Decision.measure", "measure"),
    ("Job.state", "job_state"),
    ("Run.state", "run_state"),
    ("TellJobRequest.state", "job_state"),
    ("Supervision.strategy", "strategy"),
    ("ServiceStatus.reason_kind", "reason_kind"),
    ("Instance.stop_reason", "stop_reason"),
    ("ChangePlan.change_kind", "change_kind"),
    ("ChangePlan.change_state", "change_state"),
    ("ChangePlan.reason_kind", "reason_kind"),
    ("ChangeStep.step_action", "step_action"),
    ("ChangeStep.step_state", "step_state"),
];

fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed=proto/{file}");
    }
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler
        .include_imports(true)
        .include_source_info(true)
        .open_files(FILES)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("holdfast.bin"), compiler.encode_file_descriptor_set())?;
    let mut generator = tonic_prost_build::configure()
        .type_attribute(".holdfast.v1", "#[derive(serde::Serialize)]")
        .enum_attribute(".holdfast.v1", "#[serde(rename_all = \"snake_case\")]")
        // Labels are encoded and printed in a fixed order.
        .btree_map(".holdfast.v1");
    for (field, function) in NAMED {
        let attribute = format!("#[serde(serialize_with = \"crate::v1::named::{function}\")]");
        generator = generator.field_attribute(format!(".holdfast.v1.{field}"), attribute);
    }
    Ok(generator.compile_fds(compiler.file_descriptor_set())?)
}
