//! Tests of the ways in which people write the same service, and of the mistakes that they make.

use crate::Syntax::{Json, Toml, Yaml};
use crate::parse::Document;
use crate::{parse, validate_all};

const TOML: &str = "name = \"a\"\ncommand = [\"x\"]\n";
const YAML: &str = "name: a\ncommand: [x]\n";

#[test]
fn other_spellings_mean_the_same() {
    for (syntax, typed, canonical) in [
        (Toml, "stop_grace = \"1m30s\"", "stop_grace = \"90s\""),
        (
            Toml,
            "resources.memory = \"1.5GiB\"",
            "resources.memory = \"1536MiB\"",
        ),
        (
            Toml,
            "resources.memory = 536870912",
            "resources.memory = \"512MiB\"",
        ),
        (
            Toml,
            "environment = { A = 4, B = 1.10, C = true }",
            "environment = { A = '4', B = '1.10', C = 'true' }",
        ),
        (
            Toml,
            "readiness.exec = 'test -e a'",
            "readiness.exec = ['sh', '-c', 'test -e a']",
        ),
        (
            Toml,
            "traffic = { listen = ':80', drain = 0 }",
            "traffic = { listen = [':80'], drain = '0s' }",
        ),
        (
            Toml,
            "downtime = { from = 22:30:00, until = '6:00' }",
            "downtime = [{ from = '22:30', until = '06:00' }]",
        ),
        (
            Yaml,
            "downtime: [{from: friday 20:00, until: MON 06:00}]",
            "downtime = [{ from = 'Fri 20:00', until = 'Mon 06:00' }]",
        ),
        (
            Yaml,
            "environment: {A: 007, B: 1.10, C: True, 1: 1e3}",
            "environment = { A = '007', B = '1.10', C = 'True', 1 = '1e3' }",
        ),
        (
            Yaml,
            "environment:\n  B: y\n  <<: [&c {A: x, B: n}, {A: n}]",
            "environment = { A = 'x', B = 'y' }",
        ),
        (
            Yaml,
            "x-base: &base {instances: '3', ports: {b: '80', a: 0}}\n<<: *base",
            "instances = 3\nports = { b = 80, a = 0 }",
        ),
        (
            Yaml,
            "update: {mode: Blue_Green, keep_failed: yes}",
            "update = { mode = 'blue-green', keep_failed = true }",
        ),
        (
            Yaml,
            "instances: 3.0\nports: {a: 80.0}",
            "instances = 3\nports.a = 80",
        ),
        (Yaml, "placement:\nenvironment:\n---\n", ""),
    ] {
        let head = if syntax == Toml { TOML } else { YAML };
        let expected = parse(&format!("{TOML}{canonical}"), Toml).expect(canonical);
        assert_eq!(parse(&format!("{head}{typed}"), syntax), Ok(expected), "{typed}");
    }
}

#[test]
fn commands_are_taken_as_typed() {
    for (text, expected) in [
        (
            "name: a\ncommand: serve --port $PORT",
            &["sh", "-c", "serve --port $PORT"][..],
        ),
        (
            "name: a\ncommand: [sleep, 100, 1.0, true]",
            &["sleep", "100", "1.0", "true"],
        ),
    ] {
        let launch = parse(text, Yaml).expect(text).spec.launch.expect("set");
        assert_eq!(launch.command, expected);
    }
}

#[test]
fn json_keeps_escapes_and_the_spelling_of_numbers() {
    let text = "{\n\t\"name\":\"a\",\n\t\"command\":[\"\\ud83d\\ude00\\/\",1.10, -2 ,1e3,true],\"environment\":{\"A\": 3.0}}";
    let launch = parse(text, Json).expect(text).spec.launch.expect("set");
    assert_eq!(launch.command, ["\u{1f600}/", "1.10", "-2", "1e3", "true"]);
    assert_eq!(launch.environment["A"], "3.0");
}

#[test]
fn each_service_of_a_json_list_has_its_lines() {
    let text = "[\n{\"name\": \"a\"},\n{\"command\": \"x\",\n\"name\": \"a/b\"}]";
    let errors = validate_all(&Document::parse(text, Json).expect("valid syntax")).expect_err("two errors");
    assert_eq!([errors[0].line, errors[1].line], [2, 4]);
}

#[test]
fn ambiguous_values_name_the_cause() {
    for (syntax, text, expected) in [
        (
            Toml,
            "resources.memory = \"512\"",
            "3: resources.memory: 512 would mean 512 bytes; add a unit",
        ),
        (
            Toml,
            "[environment]\nA = 'b'\ninstances = 3",
            "5: environment.instances: `instances` belongs above the first table",
        ),
        (
            Toml,
            "[restart]\nstop_grace = '1s'",
            "4: restart.stop_grace: `stop_grace` belongs above",
        ),
        (
            Yaml,
            "restart:\n  instances: 3",
            "4: restart.instances: `instances` belongs at the top level",
        ),
        (Yaml, "environment:\n  A:", "4: environment.A: has no value"),
        (
            Yaml,
            "resources: {cpu: .inf}",
            "3: resources.cpu: \".inf\" is not a number",
        ),
    ] {
        let head = if syntax == Toml { TOML } else { YAML };
        let error = parse(&format!("{head}{text}"), syntax).expect_err(text)[0].to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    assert!(parse(&format!("{TOML}[environment]\ninstances = '3'"), Toml).is_ok());
}

#[test]
fn pasted_text_is_diagnosed() {
    for (syntax, text, expected) in [
        (Toml, "name\u{a0}= \"a\"", "line 1 has a non-breaking space"),
        (
            Yaml,
            "name:\u{a0}a\ncommand: [x]",
            "line 1 has a non-breaking space",
        ),
        (Toml, "name = “a”", "line 1 has curly quotes"),
        (Toml, "```toml\nname = 'a'", "line 1 has a Markdown code fence"),
        (Toml, "# nothing", "the file is empty"),
        (Yaml, "", "the file is empty"),
    ] {
        let error = parse(text, syntax).expect_err(text)[0].to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn every_document_is_validated() {
    let check = |text: &str| validate_all(&Document::parse(text, Yaml).expect("valid syntax"));
    let both = check(&format!("---\n{YAML}---\nname: b\ncommand: [y]\n---\n")).expect("valid");
    assert_eq!([&both[0].name, &both[1].name], ["a", "b"]);
    let errors = check(&format!("{YAML}---\nname: b\n---\n{YAML}")).expect_err("two errors");
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(
        errors,
        ["4: command: is required", "6: name: service a is defined twice"]
    );
}
