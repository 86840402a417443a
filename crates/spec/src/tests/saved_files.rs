//! Tests of the forms in which editors and shells save the same file.

use crate::read_all;

#[test]
fn encodings_and_line_endings_mean_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let read = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        read_all(&path).map_err(|error| error.to_string())
    };
    let expected = read("a.toml", "name = 'a'\ncommand = \"b\\nü\"".as_bytes());
    assert!(expected.is_ok());
    for (name, text) in [
        ("a.toml", "name = 'a'\ncommand = \"\"\"\nb\nü\"\"\""),
        ("a.yaml", "name: a\ncommand: |-\n  b\n  ü"),
        ("a.json", "{\"name\": \"a\",\n\"command\": \"b\\nü\"}"),
    ] {
        for text in [
            text.to_owned(),
            format!("{text}\n\n"),
            format!("{text}\n").replace('\n', "\r\n"),
        ] {
            let marked = format!("\u{feff}{text}");
            for bytes in [
                marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                marked.into_bytes(),
                text.into_bytes(),
            ] {
                assert_eq!(read(name, &bytes), expected, "{name}: {bytes:?}");
            }
        }
    }
    let error = read("latin.yaml", b"name: a\ncommand: \xfc").unwrap_err();
    assert!(error.contains("latin.yaml: line 2 is not valid UTF-8"), "{error}");
}
