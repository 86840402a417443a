//! Tests of sites, waves, guards and policy files.

use super::*;

const PLAIN: &str = "name: a\ncommand: [b]\n";
const SHARDED: &str = "name: a\ncomponents: {db: {command: [b], shards: 4}}\n";

fn spec(head: &str, rest: &str) -> v1::Spec {
    let parsed = parse(&format!("{head}{rest}"), Yaml);
    with_defaults(&parsed.unwrap_or_else(|errors| panic!("{errors:?}")).spec)
}

#[test]
fn waves_are_normalized_and_round_trip() {
    for (head, written, printed) in [
        (
            PLAIN,
            "[1, 10 %, 3 Instances, Rest]",
            "1 instance,10%,3 instances,rest",
        ),
        (PLAIN, "['site: West', approve]", "site:West,approve,rest"),
        (
            SHARDED,
            "[approve, 1shard, 10% shards, 5% of instances]",
            "approve,1 shard,10%,5% of instances",
        ),
    ] {
        let stored = spec(head, &format!("update: {{waves: {written}}}"));
        let file = File::from_spec(&stored);
        assert_eq!(file.update.waves.clone().expect("waves").join(","), printed);
        assert_eq!(with_defaults(&file.into_spec().expect("valid")), stored);
    }
    let wave = |head| {
        spec(head, "update: {waves: [10%]}")
            .plan
            .expect("set")
            .waves
            .remove(0)
    };
    assert_eq!([wave(PLAIN).kind, wave(SHARDED).kind], ["instances", "shards"]);
}

#[test]
fn diff_shows_empty_tables() {
    let before = spec(SHARDED, "sites: [east]");
    let after = spec(
        SHARDED,
        "sites: {east: {weight: 2}, west: }\nguard: {}\nupdate: {waves: []}",
    );
    let fields: Vec<String> = changes(&before, &after)
        .into_iter()
        .map(|error| error.field)
        .collect();
    assert_eq!(
        fields,
        ["guard.audit_only", "sites", "sites.east.weight", "update.waves"]
    );
}

#[test]
fn errors_name_line_and_field() {
    for (head, rest, expected) in [
        (
            PLAIN,
            "sites: {east: {wieght: 2}}",
            "3: unknown field `sites.east.wieght`; did you mean `weight`?",
        ),
        (
            PLAIN,
            "sites: {east: {ordinals: [0, 9]}}",
            "3: sites.east.ordinals: expected an inclusive range",
        ),
        (
            PLAIN,
            "sites:\n  east:\n    min: 3\n    max: 2",
            "6: sites.east.max: ",
        ),
        (
            PLAIN,
            "update:\n  waves:\n  - 1\n  - half",
            "6: update.waves[1]: expected a wave such as",
        ),
        (
            PLAIN,
            "update:\n  waves:\n  - approve\n  - 1\n  - 0%",
            "7: update.waves[2]",
        ),
        (
            PLAIN,
            "update: {waves: [approve, approve]}",
            "3: update.waves[1]: a wave can wait for only one",
        ),
        (
            SHARDED,
            "update: {waves: [2]}",
            "3: update.waves[0]: expected a wave such as",
        ),
        (
            SHARDED,
            "update: {waves: [rest], max_shards: 2}",
            "3: update: belongs under [components.NAME]",
        ),
        (
            "name: a\ncomponents:\n",
            " db: {command: b, update: {waves: [rest]}}",
            "3: components.db.update.waves: applies to the whole",
        ),
        (
            PLAIN,
            "guard: {max_unavailable: 0.5%}",
            "3: guard.max_unavailable: expected a whole number",
        ),
        (PLAIN, "guard: {allow: []}", "3: guard.allow: must not be empty"),
        (
            PLAIN,
            "guard: {services: [a]}",
            "3: guard.services: applies only in a file for",
        ),
        (
            PLAIN,
            "guard: {rate: {instances: 1}}",
            "3: guard.rate: missing field `per`",
        ),
        (
            PLAIN,
            "guard:\n  freezes:\n  - from: Fri 16:00",
            "5: guard.freezes[0].from: \"Fri 16:00\" is not a time",
        ),
    ] {
        let error = parse(&format!("{head}{rest}"), Yaml).expect_err(rest)[0].to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn times_have_several_spellings() {
    for text in [
        "2026-12-24",
        "2026-12-24 00:00",
        "2026-12-24t00:00:00.000z",
        "2026-12-24 00:00:00 UTC",
        "2026-12-24T01:00+01:00",
        "2026-12-23T19:00:00-0500",
    ] {
        assert_eq!(units::timestamp(text), Ok(1_798_070_400_000), "{text}");
    }
    for invalid in [
        "",
        "24.12.2026",
        "12/24/2026",
        "26-12-24",
        "2026-02-30",
        "1970-01-01",
    ] {
        assert!(units::timestamp(invalid).is_err(), "{invalid:?}");
    }
}

#[test]
fn policy_files_round_trip() {
    let policies = policy::parse(policy::EXAMPLE, Toml).expect("valid");
    let text = policy::to_toml(&policies[0]).expect("TOML");
    assert_eq!(policy::parse(&text, Toml).as_ref(), Ok(&policies));
    assert!(policy::rules(&policies[0]).contains(&"max_unavailable = \"10%\"".to_owned()));
    let json = r#"[{"name": "a", "namespaces": "prod-*"}, {"name": "b", "deletion_protection": true}]"#;
    let policies = policy::parse(json, Syntax::Json).expect("valid");
    assert_eq!(policies[0].namespaces, ["prod-*"]);
    assert!(policies[1].deletion_protection);
}

#[test]
fn policy_errors_name_line_and_field() {
    for (text, expected) in [
        ("", "1: name: is required"),
        (
            "name: a\nnamespace: b",
            "2: unknown field `namespace`; did you mean `namespaces`?",
        ),
        ("name: a\n---\nname: a", "3: name: policy a is defined twice"),
        ("name: a\nactions: [reboot]", "2: actions"),
    ] {
        let error = policy::parse(text, Yaml).expect_err(text)[0].to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}
