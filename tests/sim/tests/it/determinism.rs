//! Tests that a seed gives a byte-identical run, and runs a few smoke and regression seeds. `make sim` runs
//! larger ranges.

use std::process::{Command, Output};

fn sim(arguments: &[&str]) -> Output {
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output();
    output.expect("the program runs")
}

fn check(arguments: &[&str]) -> String {
    let output = sim(arguments);
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    println!("{stdout}");
    stdout.into_owned()
}

#[test]
fn same_seed_gives_the_same_trace() {
    let traces = tempfile::tempdir().expect("a directory");
    let run = |n: u32| {
        let path = traces.path().join(format!("{n}.trace"));
        let to = path.display().to_string();
        let output = sim(&["--seed", "7", "--level", "debug", "--trace", &to]);
        assert!(output.status.success(), "{output:?}");
        std::fs::read(path).expect("a trace")
    };
    let (first, second) = std::thread::scope(|both| {
        let second = both.spawn(|| run(2));
        (run(1), second.join().expect("no panic"))
    });
    assert!(
        first.len() > 100_000,
        "a trace of {} bytes is too short to compare",
        first.len()
    );
    assert!(first == second, "the traces of one seed differ");
}

#[test]
fn smoke_seeds_pass() {
    check(&["--seeds", "10..12", "--jobs", "2"]);
    // This one draws a layout.
    check(&["--seed", "14"]);
}

#[test]
fn revoked_tokens_are_rejected_and_the_run_is_deterministic() {
    check(&[
        "--seeds",
        "1..2",
        "--workloads",
        "revocation",
        "--faults",
        "cut,kill",
        "--twice",
    ]);
}

#[test]
fn entities_survive_faults_of_members_and_the_run_is_deterministic() {
    let faults = "kill,cut,member-kill,member-pause,member-cut";
    let stdout = check(&[
        "--seeds",
        "8..9",
        "--workloads",
        "entities",
        "--faults",
        faults,
        "--twice",
    ]);
    for fault in faults.split(',') {
        assert!(stdout.contains(&format!("{fault:?}:")), "never injected {fault}");
    }
}

#[test]
fn rolling_restarts_of_members_fail_no_call() {
    // This seed has no faults, so every call must succeed.
    let stdout = check(&["--seed", "57", "--workloads", "entities"]);
    assert!(stdout.contains("\"faults\":{\"member-restart\":"));
}

#[test]
fn services_outlast_outages_of_the_control_plane() {
    let stdout = check(&["--seeds", "0..6", "--workloads", "outages", "--jobs", "2"]);
    assert!(stdout.contains("\"blackout\":"));
}

#[test]
fn cluster_survives_what_its_status_says_may_fail() {
    let stdout = check(&["--seed", "0", "--workloads", "survival,continuity"]);
    assert!(stdout.contains("\"destroy-"), "nothing was destroyed");
}

#[test]
fn partition_without_a_quorum_is_recovered_under_faults() {
    let stdout = check(&["--seed", "0", "--workloads", "recovery,continuity"]);
    assert!(!stdout.contains("\"recover\":0"), "nothing was recovered");
}

#[test]
fn forgetful_disks_lose_nothing_under_other_faults() {
    for fault in sim::fault::names(&sim::fault::amnesia()) {
        let faults = format!("{fault},cut");
        let stdout = check(&["--seed", "3", "--workloads", "set", "--faults", &faults]);
        assert!(stdout.contains(&format!("{fault:?}:")), "never injected {fault}");
    }
}

#[test]
fn scenarios_pass_and_are_deterministic() {
    for (name, _) in sim::scenario::ALL {
        check(&["--seeds", "0..2", "--workloads", name, "--twice", "--jobs", "2"]);
    }
}

/// Defines a test for each seed that has exposed a bug.
macro_rules! regression_seeds {
    ($($name:ident: $arguments:expr;)*) => {
        $(#[test] fn $name() { check(&$arguments); })*
    };
}

regression_seeds! {
    // A lagging node served metadata reads from a stale cluster map.
    seed_1282: ["--seeds", "1282..1283"];
    // Leadership was transferred to a replica that had just been removed.
    seed_1126: ["--seeds", "1126..1127"];
    // The clock invariant counted a voter as down while it was still shutting down.
    seed_1015: ["--seeds", "1015..1016"];
    // The repository rejected a controller's credentials, and the checker reported a denial of the client.
    seed_1090: ["--seeds", "1090..1091"];
    // Frequent leader changes held back the lease clock, so a lease outlived its TTL.
    seed_148: ["--seeds", "148..149"];
    // A simulator bug: operations of clients that were slow to stop were missing from the history.
    seed_50: ["--seeds", "50..51"];
    // A replica that was removed during a network partition reached a higher term and was never deleted.
    seed_39: ["--seeds", "39..40", "--workloads", "moves,append", "--faults", "kill,cut,refuse"];
    // The checker read a follower's conflicting entry before it had been truncated.
    seed_102: ["--seeds", "102..103"];
}

/// Runs the saved regression plans, each named after the scenario that it reproduces.
#[test]
fn regression_plans_pass() {
    let plans = concat!(env!("CARGO_MANIFEST_DIR"), "/plans");
    let mut run = 0;
    for plan in std::fs::read_dir(plans).expect("plans") {
        let path = plan.expect("a plan").path().display().to_string();
        println!("{path}");
        let stdout = check(&["--plan", &path]);
        let plan: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&path).expect("read")).expect("JSON");
        for fault in plan["faults"].as_array().expect("faults") {
            assert!(
                stdout.contains(&format!("{fault}:")),
                "{path} never injected {fault}"
            );
        }
        run += 1;
    }
    assert!(run > 0, "no plans found in {plans}");
}

#[test]
fn raft_only_tier_is_deterministic_and_passes() {
    check(&["--messages", "--seeds", "0..6", "--twice", "--jobs", "2"]);
}

#[test]
fn two_leaders_of_one_term_commit_the_same_entries() {
    // This seed finds the injected bug `hint-by-term`.
    assert!(check(&["--messages", "--seed", "7"]).contains("\"contest\":"));
}

#[test]
fn different_seeds_give_different_runs() {
    let stdout = |seed| sim(&["--seed", seed, "--faults", "kill", "--workloads", "set"]).stdout;
    assert_ne!(stdout("1"), stdout("2"));
}

#[test]
fn invalid_arguments_are_rejected() {
    for arguments in [
        &["--seeds", "5..5"][..],
        &["--seed", "1", "--seeds", "1..2"],
        &["--seed", "1", "--plant", "no-such-fault"],
        &["--seed", "1", "--faults", "kill,no-such-fault"],
        &["--seeds", "1..2", "--workloads", "no-such-load"],
        &["--seed", "1", "--workloads", "survival,moves"],
        &["--seed", "1", "--workloads", "recovery,set"],
        &["--seed", "1", "--workloads", "fork,set"],
        &["--seed", "1", "--workloads", "amnesia", "--faults", "kill"],
        &["--plan", "no-such-file"],
        &[],
    ] {
        let output = sim(arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(
            !output.stderr.is_empty(),
            "{arguments:?} was rejected without an error message"
        );
    }
}
