//! Tests of components, and of the fields for volumes, launch options and canaries.

use crate::Syntax::{Toml, Yaml};
use crate::{File, changes, check, parse, with_defaults};
use holdfast_api::v1;

const COMPONENT: &str = "name = 'a'\n[components.db]\ncommand = ['x']\ninstances = 2\n";

fn yaml(text: &str) -> v1::Spec {
    let parsed = parse(&format!("name: a\n{text}"), Yaml);
    parsed
        .unwrap_or_else(|errors| panic!("{errors:?} in\n{text}"))
        .spec
}

#[test]
fn other_spellings_mean_the_same() {
    for (typed, canonical) in [
        ("stop_signal: INT", "stop_signal: SIGINT"),
        ("stop_signal: sigint", "stop_signal: SIGINT"),
        ("stop_signal: 2", "stop_signal: SIGINT"),
        ("stop_signal: term", ""),
        ("user: 1000", "user: '1000'"),
        ("volume:", "volume: {retain: Forever}"),
        ("volume: yes", "volume: {}"),
        ("volume: false", ""),
        ("start: Parallel", ""),
        ("image: nginx:1", "driver: docker\nsettings: {image: 'nginx:1'}"),
        (
            "update: {canary: {traffic: 10%}}",
            "update: {canary: {traffic: 10}}",
        ),
        (
            "placement: {preemptible: true}",
            "placement: {preemptible: {min_regular: 0}}",
        ),
        (
            "overrides: {ordinals: 0, command: y}",
            "overrides: [{ordinals: [0], command: [sh, -c, y]}]",
        ),
        (
            "environment: {user: 1, shards: 2}",
            "environment: {user: '1', shards: '2'}",
        ),
    ] {
        let spec = |text| yaml(&format!("command: [x]\n{text}"));
        assert_eq!(spec(typed), spec(canonical), "{typed}");
        assert_eq!(canonical.is_empty(), spec(typed) == spec(""), "{typed}");
    }
}

#[test]
fn components_inherit_the_environment_and_the_user() {
    let spec = yaml(
        "user: u\nenvironment: {A: a, B: b}\ncomponents:\n  z: {command: x, hooks: {dump: d}, files: {f: 1}}\n  \
         y: {command: x, after: z, user: v, environment: {B: c}}",
    );
    let expanded = yaml(
        "components:\n  z: {command: x, user: u, environment: {A: a, B: b}, \
         hooks: {dump: {command: [sh, -c, d]}}, files: {f: {template: '1'}}}\n  \
         y: {command: x, after: [z], user: v, environment: {A: a, B: c}}",
    );
    assert_eq!(spec, expanded);
    assert_eq!([&spec.components[0].name, &spec.components[1].name], ["z", "y"]);
    assert_eq!(File::from_spec(&with_defaults(&spec)).instances, None);
}

#[test]
fn errors_in_components_have_their_line() {
    for (text, expected) in [
        ("after = ['db']", "5: components.db.after: the order has a cycle"),
        (
            "shard = 2",
            "5: unknown field `components.db.shard`; did you mean `shards`?",
        ),
        ("shards = 0", "5: components.db.shards: must be greater than 0"),
        (
            "name = 'b'",
            "5: components.db.name: applies to the whole service",
        ),
        (
            "setup_timeout = '1m'",
            "5: components.db.setup_timeout: requires `setup`",
        ),
        (
            "stop_signal = 'STOP'",
            "5: components.db.stop_signal: must be one of",
        ),
        (
            "volume.retain = 7",
            "5: components.db.volume.retain: expected `forever`, or a duration",
        ),
        (
            "volume = {}\n[components.db.roles]\nelection = 'self'\nprobe = 'p'\nacks = 2",
            "9: components.db.roles.acks",
        ),
        (
            "ports.a = 0\nlisteners = [\n{ tcp = 'a:1' },\n{ tcp = 'a' }]",
            "8: components.db.listeners[1]: address",
        ),
        (
            "overrides = [\n{ ordinals = 1 },\n{ command = 'x' }]",
            "7: components.db.overrides[1].ordinals",
        ),
        (
            "[components.db.hooks]\nload = 'a'\nfense = 'b'",
            "7: components.db.hooks.fense: unknown hook",
        ),
        (
            "[components.db.hooks.load]\ncommand = 'a'\ntimeout = 5",
            "7: components.db.hooks.load.timeout",
        ),
        (
            "[components.db.environment]\nports = 3",
            "6: components.db.environment.ports: `ports` belongs directly",
        ),
        (
            "[components.db.volume]\nshards = 3",
            "6: components.db.volume.shards: `shards` belongs directly under",
        ),
        (
            "[update]\nbake = '1s'",
            "5: update: belongs under [components.NAME]",
        ),
    ] {
        let error = parse(&format!("{COMPONENT}{text}"), Toml).expect_err(text)[0].to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    let error = parse("name: a\ncommand: x\nshards: 2", Yaml).expect_err("no components");
    assert_eq!(
        error[0].to_string(),
        "3: shards: applies only under [components.NAME]"
    );
}

#[test]
fn template_errors_have_their_line() {
    let yaml = "name: a\ncomponents:\n  db:\n    command: x\n    files:\n      a.conf: ";
    for (syntax, text, line) in [
        (
            Toml,
            format!("{COMPONENT}files.'a.conf' = '''\nfine\n{{{{ a b }}}}\n'''"),
            7,
        ),
        (
            Toml,
            format!("{COMPONENT}files.a = '''fine\n{{{{ a b }}}}\n'''"),
            6,
        ),
        (Toml, format!("{COMPONENT}files.a = \"fine\\n{{{{ a b }}}}\""), 5),
        (
            Toml,
            format!("{COMPONENT}[components.db.files.a]\n\ntemplate = '''\n\n{{% fi %}}'''"),
            9,
        ),
        (Yaml, format!("{yaml}|\n        fine\n        {{{{ a b }}}}\n"), 8),
    ] {
        let error = parse(&text, syntax).expect_err(&text).remove(0);
        assert_eq!(error.line, line, "{error}");
        assert!(error.message.starts_with("syntax error in line 2 of"), "{error}");
    }
}

#[test]
fn scripts_and_templates_have_unix_line_endings() {
    let unix = format!("{COMPONENT}setup = '''\na\nb\n'''\nfiles.a = \"\"\"\nc\\r\\n\nd\"\"\"\n");
    let spec = parse(&unix.replace('\n', "\r\n"), Toml).expect("valid").spec;
    assert_eq!(spec, parse(&unix, Toml).expect("valid").spec);
    let component = spec.components[0].spec.as_ref().expect("set");
    assert_eq!(component.files["a"].template, "c\r\n\nd");
    let plain = "name = 'a'\ncommand = ['sh', '-c', '''\nset -e\ntrue\n''']\n";
    let saved_on_windows = parse(&plain.replace('\n', "\r\n"), Toml).expect("valid").spec;
    assert_eq!(saved_on_windows, parse(plain, Toml).expect("valid").spec);
}

#[test]
fn changes_name_the_component() {
    let spec = |fields: &str| with_defaults(&yaml(&format!("components: {{db: {{command: x, {fields}}}}}")));
    let changed = changes(
        &spec("ports: {a: 0, b: 0}"),
        &spec("ports: {b: 0, a: 0}, shards: 2, volume: {}"),
    );
    let fields: Vec<&str> = changed.iter().map(|change| change.field.as_str()).collect();
    assert_eq!(
        fields,
        [
            "components.db.ports",
            "components.db.shards",
            "components.db.volume.retain"
        ]
    );
}

#[test]
fn anti_affinity_needs_enough_eligible_hosts() {
    let host = |labels: &[(&str, &str)]| v1::Host {
        labels: labels
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect(),
        ..Default::default()
    };
    let hosts = [
        host(&[("zone", "a"), ("disk", "ssd")]),
        host(&[("zone", "a")]),
        host(&[("zone", "b"), ("holdfast.io/preemptible", "true")]),
    ];
    for (placement, is_possible) in [
        ("anti_affinity: host", true),
        ("anti_affinity: host, labels: {disk: ssd}", false),
        ("anti_affinity: zone", false),
        ("anti_affinity: zone, preemptible: true", true),
        ("anti_affinity: rack", false),
    ] {
        let spec = yaml(&format!(
            "components: {{db: {{command: x, instances: 2, placement: {{{placement}}}}}}}"
        ));
        assert_eq!(
            check::anti_affinity(&spec, &hosts).is_empty(),
            is_possible,
            "{placement}"
        );
        assert_eq!(check::anti_affinity(&spec, &[]), []);
    }
}
