//! Tests of configuration layering.

use super::variables::{config_key, is_node_specific};
use super::*;

fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("holdfast.toml");
    std::fs::write(&path, text).expect("written");
    (dir, path)
}

#[test]
fn file_may_be_utf16_but_not_deeply_nested() {
    let (_dir, path) = file("");
    let text = "\u{feff}[node]\r\nname = 'alpha'\r\n";
    let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&path, bytes).expect("written");
    let config = load(Some(&path), &Overrides::default()).expect("loads");
    assert_eq!(config.node.name, "alpha");

    let deep = format!("{{{}a = ", "a.".repeat(70)).repeat(70) + "1" + &"}".repeat(70);
    std::fs::write(&path, format!("a = {deep}")).expect("written");
    let error = read(&path).expect_err("too deep").to_string();
    assert!(
        error.contains("holdfast.toml:1: tables and lists are nested"),
        "{error}"
    );
    assert!(literal(&deep).is_str());
}

#[test]
fn flags_override_only_their_keys() {
    let (_dir, path) =
        file("[listen]\nclient = '1.2.3.4:1'\npeer = '1.2.3.4:2'\n[raft]\nheartbeat_ms = 50\n");
    let overrides = Overrides {
        listen_client: Some("5.6.7.8:9".to_owned()),
        data_dir: Some(PathBuf::from("/data")),
        join: vec!["a:1".to_owned(), "b:2".to_owned()],
        node_id: Some(3),
        log_level: Some("debug".to_owned()),
        settings: vec![
            "raft.election_min_ms=700".to_owned(),
            "node.name=alpha".to_owned(),
        ],
        ..Overrides::default()
    };
    let config = load(Some(&path), &overrides).expect("loads");
    assert_eq!(config.listen.client, "5.6.7.8:9");
    assert_eq!(config.listen.peer, "1.2.3.4:2");
    assert_eq!(config.node.data_dir, PathBuf::from("/data"));
    assert_eq!(config.node.id, Some(3));
    assert_eq!(config.node.name, "alpha");
    assert_eq!(config.cluster.join, ["a:1", "b:2"]);
    assert_eq!((config.raft.heartbeat_ms, config.raft.election_min_ms), (50, 700));
    assert_eq!(config.log.level, "debug");
}

#[test]
fn unknown_keys_and_wrong_values_are_named() {
    let (_dir, path) = file("[raft]\nhartbeat = 3\n");
    let error = load(Some(&path), &Overrides::default())
        .expect_err("refused")
        .to_string();
    assert!(
        error.contains("hartbeat") && error.contains("holdfast.toml"),
        "{error}"
    );
    let overrides = Overrides {
        settings: vec!["raft.nonsense=1".to_owned()],
        ..Overrides::default()
    };
    let error = load(None, &overrides).expect_err("refused").to_string();
    assert!(error.contains("nonsense"), "{error}");
    let error = load(Some(Path::new("/nowhere.toml")), &Overrides::default())
        .expect_err("refused")
        .to_string();
    assert!(error.contains("/nowhere.toml"), "{error}");
}

#[test]
fn reports_all_errors() {
    let overrides = Overrides {
        listen_client: Some("nonsense".to_owned()),
        settings: vec!["raft.heartbeat_ms=1".to_owned()],
        ..Overrides::default()
    };
    let (_dir, path) =
        file("nonsense = 1\n[raft]\nhartbeat = 3\nelection_max_ms = 'long'\n[log]\nlevel = 'inof'\n");
    let error = load(Some(&path), &overrides).expect_err("refused").to_string();
    for expected in [
        "listen.client: ",
        "raft.heartbeat_ms: ",
        "holdfast.toml: nonsense: ",
        "holdfast.toml: raft.hartbeat: ",
        "holdfast.toml: raft.election_max_ms: ",
        "log.level: ",
        "6 error(s)",
    ] {
        assert!(error.contains(expected), "{expected} is not in {error}");
    }
}

#[test]
fn variables_override_the_file_but_not_flags() {
    let (_dir, path) = file("[raft]\nheartbeat_ms = 50\nelection_min_ms = 200\n");
    let variables = [
        ("HOLDFAST_RAFT_HEARTBEAT_MS", "60"),
        ("HOLDFAST_RAFT_ELECTION_MIN_MS", "300"),
        ("HOLDFAST_BIN", "/no/setting"),
        ("HOME", "/root"),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let overrides = Overrides {
        settings: vec!["raft.election_min_ms=400".to_owned()],
        ..Overrides::default()
    };
    let raft = layered(Some(&path), variables, &overrides).expect("loads").raft;
    assert_eq!((raft.heartbeat_ms, raft.election_min_ms), (60, 400));
}

#[test]
fn log_variables_are_not_node_specific() {
    for (variable, expected) in [
        ("HOLDFAST_LISTEN_CLIENT", true),
        ("HOLDFAST_CONFIG", true),
        ("HOLDFAST_LOG_LEVEL", false),
        ("HOLDFAST_TRACING_ENDPOINT", false),
        ("PATH", false),
    ] {
        assert_eq!(is_node_specific(variable), expected, "{variable}");
    }
}

#[test]
fn every_key_has_a_variable() {
    let all: Table = toml::from_str(&Config::default().to_toml()).expect("TOML");
    for (section, keys) in &all {
        for key in keys.as_table().expect("a section").keys() {
            let name = format!("HOLDFAST_{section}_{key}").to_uppercase();
            assert_eq!(config_key(&name), Some(format!("{section}.{key}")));
        }
    }
    assert_eq!(config_key("HOLDFAST_NODE_ID").as_deref(), Some("node.id"));
    assert_eq!(config_key("HOLDFAST_ENDPOINTS"), None);
    assert_eq!(config_key("HOLDFAST_DATA_DIR"), None);
}

#[test]
fn unknown_and_empty_variables_are_ignored_but_invalid_values_are_not() {
    let (_dir, path) = file("[raft]\nheartbeat_ms = 50\n");
    let load_with = |name: &str, value: &str| {
        let variables = [(name.to_owned(), value.to_owned())];
        layered(Some(&path), variables, &Overrides::default())
    };
    for (name, value) in [
        ("HOLDFAST_PORT", "tcp://10.0.0.1:2379"),
        ("HOLDFAST_CLUSTER_PORT", "tcp://10.0.0.1:2379"),
        ("HOLDFAST_NODE_0_SERVICE_HOST", "10.0.0.1"),
        ("HOLDFAST_LOG_", "x"),
        ("HOLDFAST_RAFT_HEARTBEAT_MS", ""),
        ("HOLDFAST_LISTEN_CLIENT", " "),
    ] {
        assert_eq!(load_with(name, value).expect(name).raft.heartbeat_ms, 50);
    }
    assert!(load_with("HOLDFAST_RAFT_HEARTBEAT_MS", "often").is_err());
}

#[test]
fn literals() {
    assert_eq!(literal("3"), Value::Integer(3));
    assert_eq!(
        literal("['a']"),
        Value::Array(vec![Value::String("a".to_owned())])
    );
    assert_eq!(literal("127.0.0.1:1"), Value::String("127.0.0.1:1".to_owned()));
}
