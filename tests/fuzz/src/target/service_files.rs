//! Fuzzes service files and policies, in every syntax. An error has a line and a message, and a valid service is unchanged by
//! printing it and parsing it again.

use spec::{FieldError, File, Syntax};

/// The input is the bytes of the file.
pub fn run(bytes: &[u8]) {
    let Ok(text) = holdfast_file::read_from(bytes) else {
        return;
    };
    for syntax in [Syntax::Toml, Syntax::Yaml, Syntax::Json] {
        if let Err(errors) = spec::policy::parse(&text, syntax) {
            check_errors(&errors);
        }
        match spec::parse(&text, syntax) {
            Ok(definition) => check_round_trip(&definition),
            Err(errors) => check_errors(&errors),
        }
    }
}

fn check_errors(errors: &[FieldError]) {
    assert!(!errors.is_empty());
    for error in errors {
        assert!(error.line >= 1 && !error.message.is_empty(), "{error}");
    }
}

fn check_round_trip(definition: &spec::Definition) {
    let stored = spec::with_defaults(&definition.spec);
    let mut file = File::from_spec(&stored);
    file.name = Some(definition.name.clone());
    let printed = toml::to_string(&file).expect("a file has a TOML form");
    let parsed =
        spec::parse(&printed, Syntax::Toml).unwrap_or_else(|errors| panic!("{errors:?} in {printed}"));
    assert_eq!(
        spec::changes(&stored, &spec::with_defaults(&parsed.spec)),
        [],
        "{printed}"
    );
}

/// Seeds: the examples without their comments, and short files with each feature of YAML and JSON.
pub fn seeds() -> Vec<Vec<u8>> {
    let examples = [
        spec::EXAMPLE,
        spec::COMPONENTS_EXAMPLE,
        spec::SITES_EXAMPLE,
        spec::ENTITIES_EXAMPLE,
        spec::policy::EXAMPLE,
    ];
    let without_comments = |text: &str| {
        let lines = text
            .split_inclusive('\n')
            .filter(|line| !line.starts_with(['#', '\n']));
        lines.collect::<String>().into_bytes()
    };
    let texts = [
        "name = 'db'\n[components.db]\nrecipe = 'redis'\npassword = 'a'\nsettings.maxmemory = '1gb'\n",
        "x-a: &a {instances: 3, ports: {b: 80}}\nname: !!str a\ncommand: |\n  b\n<<: [*a]\n---\n",
        "name: a\ncomponents:\n- name: b\n  command: [c]\n  ports: [{name: d}]\n  files:\n    e: '{% if a %}{{ b.c | d }}{% endif %}'\n",
        "[{\"name\": \"a\", \"command\": [\"\\ud83d\\ude00\", 1.10], \"resources\": {\"cpu\": 5e-1}, \"user\": null}]",
    ];
    let utf16 = "\u{feff}name: a\r\ncommand: b\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes);
    let examples = examples.into_iter().map(without_comments);
    examples
        .chain(texts.map(Vec::from))
        .chain([utf16.collect()])
        .collect()
}
