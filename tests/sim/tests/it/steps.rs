//! Runs `sim --steps`, which crashes controllers after each log entry of each service operation.

use std::process::Command;

#[test]
fn service_lifecycle_survives_a_crash_at_every_step() {
    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(["--steps", "--seed", "1"])
        .output()
        .expect("the program runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let report = stdout
        .lines()
        .last()
        .and_then(sim::run::Report::parse)
        .expect("a report");
    for operation in workload::services::drill::LIFECYCLE {
        let crashes = report.faults.get(operation.name).copied().unwrap_or(0);
        assert!(
            crashes >= 6,
            "only {crashes} crashes during {}: {stdout}",
            operation.name
        );
    }
}
