//! Tests of the example files, of error messages and of diffs.

mod artifacts;
mod components;
mod entities;
mod limits;
mod saved_files;
mod schema;
mod sites;
mod spellings;
mod version_gates;

use super::*;
use Syntax::{Toml, Yaml};
use serde_json::Value;

fn example(name: &str) -> Definition {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/services");
    read_all(&directory.join(name))
        .unwrap_or_else(|failure| panic!("{failure}"))
        .remove(0)
}

/// The specification of a file that has only the required fields.
fn minimal() -> v1::Spec {
    let parsed = parse("name = \"web\"\ncommand = [\"true\"]", Toml);
    parsed.expect("valid").spec
}

#[test]
fn examples_are_valid() {
    assert_eq!(example("web.toml"), example("web.yaml"));
    let resize = example("worker.yaml");
    assert_eq!(
        (resize.namespace.as_str(), resize.name.as_str()),
        ("pictures", "resize")
    );
    let scaling = resize.spec.scaling.expect("set");
    assert_eq!((scaling.min, scaling.max), (0, 20));
    assert_eq!(
        (scaling.targets[0].name.as_str(), scaling.targets[0].milli),
        ("queue", 100_000)
    );
    assert_eq!(resize.spec.downtime.len(), 7);
}

fn names(value: &Value, found: &mut Vec<String>) {
    if let Value::Object(fields) = value {
        for (name, value) in fields {
            found.push(name.clone());
            names(value, found);
        }
    }
}

#[test]
fn reference_examples_have_every_field() {
    let json = |text| {
        let file = Document::parse(text, Toml).and_then(|documents| documents[0].file());
        serde_json::to_value(file.expect("a service")).expect("JSON")
    };
    let json = serde_json::json!({
        "a": json(EXAMPLE),
        "b": json(COMPONENTS_EXAMPLE),
        "c": json(SITES_EXAMPLE),
        "d": json(ENTITIES_EXAMPLE),
        "e": json(include_str!("../../../examples/services/pod-options.toml")),
    });
    let mut omitted = Vec::new();
    names(&json, &mut omitted);
    omitted.retain(|name| field(&json, name).is_null());
    omitted.sort();
    omitted.dedup();
    // `exec` and `tcp` appear only in comments, because they exclude other fields, and `artifacts` because it needs a
    // file that exists. `gate` would hold updates without traffic, and recipes set `origin`. A cluster below version 14
    // refuses `max_backlog` and `request_retention`, and one below 15 `before_update`, `certificate`, `container`,
    // `data_version`, `drill_every`, `host_names`, `position_survives_restart`, `quota` and `task`, so they are in comments
    // too, as are `fixed_shards` and `max_lag`. `generate_secrets` is not part of a specification.
    assert_eq!(
        omitted,
        [
            "artifacts",
            "before_update",
            "certificate",
            "container",
            "data_version",
            "drill_every",
            "exec",
            "fixed_shards",
            "gate",
            "generate_secrets",
            "host_names",
            "max_backlog",
            "max_lag",
            "origin",
            "position_survives_restart",
            "quota",
            "request_retention",
            "task",
            "tcp"
        ]
    );
}

#[test]
fn reference_examples_round_trip() {
    for parsed in [
        "every-field.toml",
        "components.toml",
        "sites.toml",
        "entities.toml",
    ]
    .map(example)
    {
        let stored = with_defaults(&parsed.spec);
        let file = File {
            name: Some(parsed.name),
            ..File::from_spec(&stored)
        };
        let text = toml::to_string(&file).expect("TOML");
        let again = parse(&text, Toml).unwrap_or_else(|errors| panic!("{errors:?} in\n{text}"));
        assert_eq!(with_defaults(&again.spec), stored, "{text}");
    }
}

/// The field of that name, wherever it is.
fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let Value::Object(fields) = value else {
        return &Value::Null;
    };
    let actual = fields.get(name).unwrap_or(&Value::Null);
    let inner = fields.values().map(|value| field(value, name));
    std::iter::once(actual)
        .chain(inner)
        .find(|found| !found.is_null())
        .unwrap_or(&Value::Null)
}

#[test]
fn reference_example_shows_the_defaults() {
    let parsed = with_defaults(&example("every-field.toml").spec);
    let differs: Vec<String> = changes(&with_defaults(&minimal()), &parsed)
        .into_iter()
        .map(|change| change.field)
        .collect();
    let examples = "command devices.gpu directory downtime environment.GREETING instances instances.max \
        instances.min instances.target.custom.queue instances.target.in_flight instances.target.jobs \
        instances.target.latency instances.target.requests limits.cpu limits.memory listeners \
        on_disconnect.stop_after overrides placement.anti_affinity placement.labels.disk placement.preemptible.min_regular placement.spread \
        ports.admin ports.http readiness.body readiness.headers.authorization readiness.http readiness.method \
        readiness.port resources.cpu resources.memory restart.max retain_data schedule settings.colour setup \
        traffic.affinity traffic.balance traffic.listen traffic.port update.canary.promote_after \
        update.canary.traffic user";
    let examples: Vec<&str> = examples.split(' ').collect();
    // The minimal file omits these tables, so their defaults are compared separately below.
    let optional_tables = [
        "instances.",
        "readiness.",
        "setup_",
        "traffic.journal.",
        "update.canary.",
    ];
    let differs: Vec<&String> = differs
        .iter()
        .filter(|field| {
            examples.contains(&field.as_str())
                || !optional_tables.iter().any(|table| field.starts_with(table))
        })
        .collect();
    assert_eq!(differs, examples);
    let probe = r#"{name: a, command: [b], ports: {c: 0}, readiness: {http: /}, traffic: {journal: {header: idempotency-key}},
        instances: {min: 1, max: 2, target: {requests: 1}}, setup: a, update: {canary: true}}"#;
    let sparse = with_defaults(&parse(probe, Yaml).expect("valid").spec);
    let differs = changes(&sparse, &parsed).into_iter().map(|change| change.field);
    let actual: Vec<String> = differs
        .filter(|field| !examples.contains(&field.as_str()) && field != "ports.c")
        .collect();
    assert_eq!(actual, Vec::<String>::new(), "not the default");
}

#[test]
fn errors_name_line_and_field() {
    let head = "name = \"web\"\ncommand = [\"true\"]\n";
    // A daily window expands to seven, but errors must refer to the entry in the file.
    let scheduled = |numbers: &str| {
        let window = "from = \"1:00\", until = \"2:00\"";
        format!("{head}schedule = [\n{{ {window}, instances = 2 }},\n{{ {window}, {numbers} }}]")
    };
    for (text, expected) in [
        ("name = [1]", "1: name: invalid type: sequence, expected a string"),
        ("\ncommand = [\"a\"]", "1: name: is required"),
        ("name = \"web\"", "1: command: is required"),
        ("name = \"a/b\"", "1: name: must not contain `/`, got \"a/b\""),
        (
            "name = ",
            "1: string values must be quoted, expected literal string",
        ),
        (
            &format!("{head}instances = 0"),
            "3: instances: must be at least 1; to stop all instances, use `holdfast service pause`",
        ),
        (
            &format!("{head}instances = -1"),
            "3: instances: invalid type: integer `-1`, expected a number of instances, or a table with min and max",
        ),
        (
            &format!("{head}[instances]\nmin = 1\nmax = 5"),
            "3: instances.target: is required when min is less than max",
        ),
        (
            &format!("{head}\n[readiness]\nhttp = \"/\"\nperiod = 5"),
            "6: readiness.period: invalid value: integer `5`, expected a duration with a unit, such as 500ms, 10s or 2m",
        ),
        (
            &format!("{head}\n[ports]\nhttp = 0\n[readiness]\ntcp = true\nperiod = \"50ms\""),
            "8: readiness.period: must be at least 100 ms, got 50 ms",
        ),
        (
            &format!("{head}[readiness]\ntcp = true\nexec = [\"a\"]"),
            "3: readiness: set exactly one of http = \"/path\", tcp = true or exec = [...]",
        ),
        (
            &format!("{head}[restart]\nmaximum = 5"),
            "4: unknown field `restart.maximum`; did you mean `max`?",
        ),
        (
            &format!("{head}replicas = 3"),
            "3: unknown field `replicas`; did you mean `instances`?",
        ),
        (
            &format!("{head}[restart]\nwindow = \"0s\""),
            "4: restart.window: must be greater than 0; omit it to use the default",
        ),
        (
            &format!("{head}[update]\nmode = \"canary\""),
            "4: update.mode: unknown variant `canary`, expected `rolling` or `blue-green`",
        ),
        (
            &format!("{head}[update]\nmax_unavailable = 0"),
            "4: update.max_unavailable: must be at least 1 if max_surge is 0, or no instance can be replaced",
        ),
        (
            &format!(
                "{head}downtime = [\n{{ from = \"1:00\", until = \"2:00\" }},\n{{ from = \"noon\", until = \"2:00\" }}]"
            ),
            "5: downtime[1].from: expected a UTC time such as \"22:30\" or \"Mon 22:30\", got \"noon\"",
        ),
        (
            &scheduled("instances = 5, max = 9"),
            "5: schedule[1]: set either instances, or both min and max",
        ),
        (
            &scheduled("instances = 0"),
            "5: schedule[1].instances: must be at least 1; use `downtime` to run no instances",
        ),
        (
            &scheduled("min = 9, max = 5"),
            "5: schedule[1].max: must be at least min (9), got 5",
        ),
        (
            &scheduled("min = 5, max = 9"),
            "5: schedule[1]: requires `instances.target` when min is less than max",
        ),
        (
            &scheduled("min = 5, most = 9"),
            "5: unknown field `schedule[1].most`; expected one of `from`, `until`, `instances`, `min`, `max`",
        ),
    ] {
        let errors = parse(text, Toml).expect_err(text);
        assert_eq!(errors[0].to_string(), expected, "{text}");
    }
}

#[test]
fn stored_fields_without_a_key_are_shown_by_their_closest_one() {
    let spec = |text: &str| parse(&format!("name: a\n{text}"), Yaml).expect(text).spec;
    let file = |bake: &str, spread: &str| {
        let fields = format!("command: [b], placement: {{{spread}}}");
        [
            format!("<<: {{{fields}}}\nupdate: {{waves: [], bake: {bake}}}"),
            format!("update: {{waves: []}}\ncomponents: {{c: {{{fields}, update: {{bake: {bake}}}}}}}"),
        ]
    };
    for (before, after) in [("1s", "1m"), ("2m", "2m")] {
        for (stored, shown) in file(before, "").iter().zip(file(after, "spread: [rack]")) {
            let mut stored = spec(stored);
            stored.plan.as_mut().expect("set").min_healthy_ms = 60_000;
            let part = match stored.components.first_mut() {
                Some(component) => component.spec.as_mut().expect("set"),
                None => &mut stored,
            };
            part.placement.get_or_insert_default().spread_by = "rack".into();
            assert_eq!(File::from_spec(&stored), File::from_spec(&spec(&shown)));
        }
    }
}

#[test]
fn reports_all_validation_errors() {
    let text = "name: web\ncommand: [\"true\"]\ntraffic:\n  port: http\nrestart:\n  max: 1000\n";
    let errors = parse(text, Yaml).expect_err("two errors");
    let actual: Vec<(usize, &str)> = errors
        .iter()
        .map(|error| (error.line, error.field.as_str()))
        .collect();
    assert_eq!(actual, [(6, "restart.max"), (4, "traffic.port")]);
}

#[test]
fn fixed_count_keeps_targets_that_a_schedule_uses() {
    let text = "name: web\ncommand: [a]\ninstances: {min: 2, max: 2, target: {jobs: 1}}\n\
                schedule:\n  - {from: '8:00', until: '18:00', min: 3, max: 9}\n";
    let spec = with_defaults(&parse(text, Yaml).expect("valid").spec);
    let again = File::from_spec(&spec).into_spec();
    assert_eq!(again.map(|again| with_defaults(&again)), Ok(spec));
}

#[test]
fn changes_lists_only_differences() {
    let mut after = minimal();
    let launch = after.launch.as_mut().expect("set");
    launch.command = vec!["false".to_owned()];
    for name in ["http", "grpc"] {
        launch.ports.push(v1::Port {
            name: name.to_owned(),
            port: 0,
        });
    }
    let actual = |before: &v1::Spec, after: &v1::Spec| -> Vec<String> {
        let changes = changes(&with_defaults(before), &with_defaults(after));
        changes
            .iter()
            .map(|change| format!("{} {} {}", change.field, change.before, change.after))
            .collect()
    };
    assert_eq!(
        actual(&minimal(), &after),
        [
            "command [\"true\"] [\"false\"]",
            "ports.grpc null 0",
            "ports.http null 0"
        ]
    );
    let mut turned = after.clone();
    turned.launch.as_mut().expect("set").ports.reverse();
    assert_eq!(
        actual(&after, &turned),
        ["ports [\"http\",\"grpc\"] [\"grpc\",\"http\"]"]
    );
    assert!(actual(&after, &after).is_empty());
}
