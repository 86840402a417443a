//! Tests of the key `artifacts`.

use crate::{Syntax, parse};

const DIGEST: &str = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

fn service(artifacts: &str) -> String {
    format!("name = 'a'\ncommand = 'b'\nartifacts = [{artifacts}]\n")
}

fn entry(url: &str) -> String {
    format!("{{ url = '{url}', sha256 = '{DIGEST}' }},")
}

fn error(text: &str) -> String {
    let errors = parse(text, Syntax::Toml).expect_err(text);
    format!("{}: {}", errors[0].field, errors[0].message)
}

#[test]
fn spellings_of_a_digest_are_one_template() {
    let launch = |digest: &str| {
        let text = service(&format!(
            "{{ url = 's3://b/k', sha256 = '{digest}', unpack = true }}"
        ));
        parse(&text, Syntax::Toml)
            .expect("valid")
            .spec
            .launch
            .expect("set")
    };
    let plain = launch(DIGEST);
    assert!(plain.artifacts[0].unpack && plain.artifacts[0].sha256 == DIGEST);
    assert_eq!(launch(&DIGEST.to_uppercase()), plain);
    assert_eq!(launch(&format!("sha256:{DIGEST}")), plain);
}

#[test]
fn example_round_trips() {
    let spec = super::with_defaults(&super::example("artifacts.toml").spec);
    let file = crate::file::File {
        name: Some("a".to_owned()),
        ..crate::file::File::from_spec(&spec)
    };
    let again = parse(&toml::to_string(&file).expect("TOML"), Syntax::Toml).expect("valid");
    assert_eq!(again.spec.launch, spec.launch);
}

#[test]
fn unusable_artifacts_are_rejected() {
    for (url, expected) in [
        ("ftp://a/b", "must start with http://"),
        ("/srv/model", "must start with http://"),
        ("file://srv/model", "must be file:///PATH"),
        ("s3://bucket", "must be s3://BUCKET/KEY"),
        ("https://me:secret@a/b", "must not contain a user"),
        ("https://a/b c", "must not contain spaces"),
        ("https://a/b/?c=d", "must end in a file name"),
        ("https://a/..", "must end in a file name"),
    ] {
        let error = error(&service(&entry(url)));
        assert!(
            error.starts_with(&format!("artifacts[0].url: {expected}")),
            "{error}"
        );
    }
    let twice = entry("https://a/x") + &entry("file:///x");
    let many: String = (0..17).map(|n| entry(&format!("https://a/{n}"))).collect();
    for (text, expected) in [
        (
            service("{ url = 'https://a/b' }"),
            "artifacts[0].sha256: must be 64",
        ),
        (service(&twice), "artifacts[1].url: another artifact"),
        (service(&many), "artifacts: must be at most 16"),
        (
            service(&entry("https://a/b")) + "kubernetes.image = 'c'",
            "artifacts: cannot be combined with `kubernetes`",
        ),
    ] {
        assert!(error(&text).starts_with(expected), "{}", error(&text));
    }
}
