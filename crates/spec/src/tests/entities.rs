//! Tests of the `[entities]` table.

use super::*;

fn stored(text: &str) -> v1::Spec {
    let parsed = parse(&format!("name: a\n{text}"), Yaml);
    with_defaults(&parsed.unwrap_or_else(|errors| panic!("{errors:?}")).spec)
}

#[test]
fn the_example_shows_the_defaults() {
    let example = with_defaults(&example("entities.toml").spec);
    assert!(example.entities.is_some());
    assert_eq!(stored("command: [b]\nentities:").entities, example.entities);
}

#[test]
fn the_port_is_added_last_unless_it_is_declared() {
    for (declared, expected) in [
        ("{}", vec![("entities", 0)]),
        ("{http: 80}", vec![("http", 80), ("entities", 0)]),
        ("{entities: 7, http: 80}", vec![("entities", 7), ("http", 80)]),
    ] {
        let spec = stored(&format!("command: [b]\nports: {declared}\nentities: true"));
        let ports = spec.launch.iter().flat_map(|launch| &launch.ports);
        let ports: Vec<_> = ports.map(|port| (port.name.as_str(), port.port)).collect();
        assert_eq!(ports, expected);
    }
}

#[test]
fn a_change_of_the_options_is_shown_and_keeps_the_instances() {
    let [before, after] =
        [8, 16].map(|shards| stored(&format!("command: [b]\nentities: {{shards: {shards}}}")));
    let fields: Vec<_> = changes(&before, &after)
        .into_iter()
        .map(|change| change.field)
        .collect();
    assert_eq!(fields, ["entities.shards"]);
    assert_eq!(before.launch, after.launch);
}

#[test]
fn only_a_member_takes_its_credentials_from_secrets() {
    let is_valid = |rest: &str| parse(&format!("name: a\ncommand: [b]\n{rest}"), Yaml).is_ok();
    assert!(is_valid("secrets: {HOLDFAST_TOKEN: t}\nentities:"));
    assert!(!is_valid("secrets: {HOLDFAST_DATA: t}\nentities:"));
    assert!(!is_valid("secrets: {HOLDFAST_TOKEN: t}"));
}

#[test]
fn only_an_external_application_needs_no_command() {
    assert!(stored("external: true\nentities:").external);
    for (text, field) in [
        ("entities:", "command"),
        ("external: true", "command"),
        ("command: [b]\nentities: {shards: 0}", "entities.shards"),
        ("command: [b]\nentities: {shards: 1025}", "entities.shards"),
        ("command: [b]\nentities: {memory: 512}", "entities.memory"),
        (
            "command: [b]\nentities: {request_retention: 1m}",
            "entities.request_retention",
        ),
        (
            "command: [b]\nentities: {request_retention: 169h}",
            "entities.request_retention",
        ),
        ("entities:\ncomponents: {db: {command: [b]}}", "entities"),
        (
            "components: {db: {command: [b], entities: true}}",
            "components.db.entities",
        ),
    ] {
        let errors = parse(&format!("name: a\n{text}"), Yaml).expect_err(text);
        assert_eq!(errors[0].field, field, "{text}");
    }
}

#[test]
fn the_defaults_that_protect_members_wait_for_a_change() {
    let written = |command: &str| {
        transcode::<_, service_machine::Spec>(
            &parse(&format!("name: a\ncommand: [{command}]\nentities:"), Yaml)
                .unwrap()
                .spec,
        )
    };
    let applied = |command, current| {
        let mut spec = written(command).with_defaults();
        spec.protect_members(&written(command), current);
        spec
    };
    let released = written("b").with_defaults();
    assert_eq!(applied("b", Some(&released)), released);
    let updated = applied("c", Some(&released));
    assert!(updated.launch.stop_grace_ms > 30_000 && updated.launch.probe.is_some());
    assert_eq!(
        (applied("c", None), applied("c", Some(&updated))),
        (updated.clone(), updated)
    );
}
