//! Tests of files that are too large, too deep or too repetitive, and of those just within the limits.

use crate::Syntax::{self, Json, Toml, Yaml};
use crate::limits::{FILE_DEPTH, FILE_VALUES};
use crate::parse::Document;
use crate::{parse, read_all};

const TOO_DEEP: &str = "nested more than 32 deep";
const TOO_MANY: &str = "more than 50000 keys and values";

fn numbered(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect()
}

fn assert_refused(syntax: Syntax, text: &str, reason: &str) {
    let start = &text[..text.len().min(60)];
    let error = parse(text, syntax).map(drop).expect_err(start)[0].to_string();
    assert!(error.contains(reason), "{start}: {error:.200}");
}

#[test]
fn deep_files_are_refused() {
    let dotted = format!("{}a = {{", "a.".repeat(30));
    let chain = numbered(40, |n| format!("x{}: &a{} [*a{n}]\n", n + 1, n + 1));
    for (syntax, text) in [
        (
            Yaml,
            format!("name: a\nenvironment:\n  {}1\n", "- ".repeat(60_000)),
        ),
        (
            Yaml,
            format!("a: {}", "? ".repeat(60_000)).replacen(' ', "\n ", 1),
        ),
        (Yaml, format!("a: {}{}", "[".repeat(100), "]".repeat(100))),
        (Yaml, format!("x0: &a0 []\n{chain}")),
        (Json, "[".repeat(60_000)),
        (Json, "{\"a\":".repeat(60_000)),
        (Toml, format!("a = {}", "[".repeat(60_000))),
        (Toml, format!("{}{}", dotted.repeat(70), "}".repeat(70))),
        (Toml, format!("[{0}a]\n{0}a = 1", "a.".repeat(20))),
    ] {
        assert_refused(syntax, &text, TOO_DEEP);
    }
}

#[test]
fn wide_and_repetitive_files_are_refused() {
    let laughs = numbered(9, |n| {
        format!("x{0}: &a{0} [{1}]\n", n + 1, format!("*a{n},").repeat(10))
    });
    let long = "x".repeat(200_000);
    for (syntax, text, reason) in [
        (
            Toml,
            format!("[environment]\n{}", numbered(25_000, |n| format!("K{n}='v'\n"))),
            TOO_MANY,
        ),
        (Yaml, "- a\n".repeat(FILE_VALUES), TOO_MANY),
        (Yaml, "---\n".repeat(FILE_VALUES + 1), TOO_MANY),
        (Json, format!("[{}1]", "1,".repeat(FILE_VALUES)), TOO_MANY),
        (Yaml, format!("x0: &a0 a\n{laughs}"), TOO_MANY),
        (
            Yaml,
            format!("setup: &s {long}\ncommand: [{}]", "*s,".repeat(20_000)),
            "expands to more than 2 MiB",
        ),
        (
            Yaml,
            format!("- [{}]", "a, ".repeat(200_000)),
            "longer than 512 KiB",
        ),
        (
            Yaml,
            format!("components:\n{}", numbered(24_000, |n| format!(" c{n}:\n"))),
            "components: must be at most 32",
        ),
        (Toml, "\n".repeat(100_001), "more than 100000 lines"),
        (
            Toml,
            format!("{long} = [{}]", "1,".repeat(20_000)),
            "longer than 1024 bytes",
        ),
        (
            Yaml,
            format!("components: [{{name: {long}}}]"),
            "longer than 1024 bytes",
        ),
        (Json, format!("\"{}\"", long.repeat(11)), "larger than 2 MiB"),
        (
            Yaml,
            format!(
                "name: a\ncomponents: {{b: {{command: c, files: {{d: '{{{{ 1{} }}}}'}}}}}}",
                "+1".repeat(60_000)
            ),
            "more than 200 operators",
        ),
    ] {
        assert_refused(syntax, &text, reason);
    }
}

#[test]
fn files_at_the_limits_load() {
    let keys = FILE_VALUES / 2 - 1;
    let lists = format!("{}{}", "[".repeat(FILE_DEPTH - 1), "]".repeat(FILE_DEPTH - 1));
    let members = numbered(keys - 1, |n| format!("\"K{n}\": 1,\n"));
    for (syntax, wide, deep) in [
        (
            Toml,
            numbered(keys, |n| format!("K{n} = 1\n")),
            format!("a = {lists}"),
        ),
        (
            Yaml,
            numbered(keys, |n| format!("K{n}: 1\n")),
            format!("a: {lists}"),
        ),
        (
            Json,
            format!("{{{members}\"K{}\": 1}}", keys - 1),
            format!("{{\"a\": {lists}}}"),
        ),
    ] {
        let document = Document::parse(&wide, syntax).unwrap().remove(0);
        let last = crate::FieldError::new(&format!("K{}", keys - 1), "");
        assert_eq!(document.locate(last).line, keys);
        Document::parse(&deep, syntax).unwrap();
        assert_refused(syntax, &deep.replace("[]", "[[]]"), TOO_DEEP);
    }
}

#[test]
fn recipes_expand_within_limits() {
    let dir = tempfile::tempdir().unwrap();
    let load = |components: &str, services: &str| {
        let manifest = "version = 1\ndescription = ''\nparameters.p = { type = 'text', description = '', variable = 'P' }";
        std::fs::write(
            dir.path().join("recipe.toml"),
            format!("{manifest}\n{components}"),
        )
        .unwrap();
        std::fs::write(dir.path().join("a.yaml"), services).unwrap();
        read_all(&dir.path().join("a.yaml")).map_err(|error| error.to_string())
    };
    std::fs::write(dir.path().join("big"), "x".repeat(200_000)).unwrap();
    let components = |count, include| {
        numbered(count, |n| {
            format!("components.c{n} = {{ command = 'a', include = [{include}] }}\n")
        })
    };
    let services = |count, value: &str| {
        numbered(count, |n| {
            format!("- {{name: s{n}, components: {{c0: {{recipe: ./, p: {value}}}}}}}\n")
        })
    };
    assert_eq!(load(&components(1, "'big'"), &services(3, "a")).unwrap().len(), 3);
    for (components, services, reason) in [
        (
            components(1, "'big'"),
            services(200, "a"),
            "expand to more than 32 MiB",
        ),
        (
            components(200, ""),
            services(1, &"x".repeat(200_000)),
            "expand to more than 32 MiB",
        ),
        (components(20, "'big'"), services(1, "a"), "larger than 2 MiB"),
        (components(300, ""), services(1, "a"), "more than 256 components"),
    ] {
        let error = load(&components, &services).map(drop).unwrap_err();
        assert!(error.contains(reason), "{error:.200}");
    }
}
