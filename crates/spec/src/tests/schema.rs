//! Derives the JSON Schema of a service file by trying values on the real parser, so that the two cannot differ.
//!
//! It describes keys and shapes for editors. Only validation knows which values are allowed.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value, json};

use crate::File;
use crate::node::Node;
use crate::recipe::{Kind, Recipe};

/// Stands for an item of a list in a path.
const ITEM: &str = "[]";
/// Stands for a key that the user chooses.
const ANY_KEY: &str = "*";

/// Returns the parser's error for a file that has only `value`, at `path`. It is empty if there is none.
fn attempt(path: &[&str], value: Node) -> String {
    let root = path.iter().rfold(value, |inner, step| match *step {
        ITEM => Node::List(vec![inner]),
        key => Node::Table(vec![(key.to_owned(), inner)]),
    });
    let parsed: Result<File, _> = serde_path_to_error::deserialize(&root);
    parsed
        .err()
        .map(|error| error.inner().to_string())
        .unwrap_or_default()
}

fn accepts(path: &[&str], value: Node) -> bool {
    // A scalar may be refused for its text alone.
    let is_scalar = value.text().is_some();
    let error = attempt(path, value);
    !error.starts_with("invalid type") && (is_scalar || !error.starts_with("expected"))
}

/// Returns the names that an error lists as expected, if it begins with `prefix`.
fn expected(error: &str, prefix: &str) -> Option<Vec<String>> {
    let quoted = error.strip_prefix(prefix)?.split('`').skip(3).step_by(2);
    Some(quoted.map(str::to_owned).collect())
}

fn fields(path: &[&str]) -> Option<Vec<String>> {
    expected(
        &attempt(&[path, &[ANY_KEY]].concat(), Node::Null),
        "unknown field",
    )
}

fn describe(path: &[&str], comments: &BTreeMap<String, String>) -> Value {
    let below = |step: &str| describe(&[path, &[step]].concat(), comments);
    let own_fields = fields(path);
    let scalars = [
        Node::scalar("x", "x"),
        Node::scalar("1", 1),
        Node::scalar("true", true),
    ];
    let is_scalar = scalars.into_iter().any(|scalar| accepts(path, scalar));
    let is_list_of_tables = own_fields.is_some() && fields(&[path, &[ITEM]].concat()) == own_fields;
    let mut schema = json!({});
    let mut types = vec!["null"];
    if is_scalar {
        // The parser converts between them.
        types.extend(["string", "number", "boolean"]);
    }
    if let Some(variants) = expected(&attempt(path, Node::scalar("?", "?")), "unknown variant") {
        schema["examples"] = variants.into();
    }
    // Every struct would also take its fields as a list.
    if accepts(path, Node::List(Vec::new())) && (own_fields.is_none() || is_scalar || is_list_of_tables) {
        types.push("array");
        schema["items"] = below(ITEM);
    }
    if let Some(names) = own_fields {
        types.push("object");
        let is_own = |name: &&String| !(path.is_empty() && ["components", "ports"].contains(&name.as_str()));
        schema["properties"] = names
            .iter()
            .filter(is_own)
            .map(|name| (name, below(name)))
            .collect();
        schema["additionalProperties"] = false.into();
    } else if accepts(path, Node::Table(Vec::new())) {
        types.push("object");
        schema["additionalProperties"] = below(ANY_KEY);
    }
    schema["type"] = types.into();
    if let Some(comment) = comments.get(&path.join(".").replace(".[]", "")) {
        schema["description"] = comment.as_str().into();
    }
    schema
}

/// Returns the comment beside each key of the reference examples, by path.
fn comments() -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for example in [
        crate::EXAMPLE,
        crate::SITES_EXAMPLE,
        crate::ENTITIES_EXAMPLE,
        crate::COMPONENTS_EXAMPLE,
    ] {
        let mut table = Vec::new();
        for line in example.lines().map(|line| line.trim_start_matches("# ")) {
            if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
                table = header.trim_start_matches('[').split('.').collect();
                table.drain(
                    ..if table[0] == "components" {
                        table.len().min(2)
                    } else {
                        0
                    },
                );
            } else if let Some((key, rest)) = line.split_once(" = ")
                && let Some((_, comment)) = rest.split_once(" # ")
            {
                found
                    .entry([&table[..], &[key]].concat().join("."))
                    .or_insert(comment.trim().to_owned());
            }
        }
    }
    found
}

fn schema() -> Value {
    let mut service = describe(&[], &comments());
    let number = json!({"type": ["number", "string"]});
    let named_port = json!({"required": ["name"], "properties": {"name": {}, "port": number}, "additionalProperties": false});
    service["properties"]["ports"] =
        json!({"type": ["object", "array"], "additionalProperties": number, "items": named_port});
    let fields = std::mem::take(&mut service["properties"]);
    let references = || -> Map<String, Value> {
        let names = fields.as_object().unwrap().keys();
        names
            .map(|name| {
                (
                    name.clone(),
                    json!({"$ref": format!("#/definitions/fields/properties/{name}")}),
                )
            })
            .collect()
    };
    let recipes = Recipe::built_in();
    let mut with_recipe = references();
    let names: Vec<&String> = recipes.iter().map(|recipe| &recipe.name).collect();
    with_recipe.insert("recipe".to_owned(), json!({"type": "string", "examples": names}));
    for (name, parameter) in recipes.iter().flat_map(|recipe| &recipe.manifest.parameters) {
        let mut described = json!({"description": parameter.description});
        if matches!(parameter.kind, Kind::Table | Kind::Secrets) {
            described["type"] = "object".into();
        }
        with_recipe.insert(name.clone(), described);
    }
    let component = json!({"$ref": "#/definitions/component"});
    service["properties"] = references().into();
    service["properties"]["components"] =
        json!({"type": ["object", "array"], "additionalProperties": component, "items": component});
    service["patternProperties"] = json!({"^x-": {}});
    service["$schema"] = "http://json-schema.org/draft-07/schema#".into();
    service["title"] = "Holdfast service file".into();
    service["definitions"] = json!({
        "fields": {"properties": fields},
        "component": {
            "if": {"required": ["recipe"]},
            // A recipe in a directory has parameters of its own.
            "then": {"properties": with_recipe},
            "else": {"properties": references(), "additionalProperties": false},
        },
    });
    service.sort_all_objects();
    service
}

#[test]
fn the_published_schema_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/service-file.schema.json");
    let schema = schema();
    assert_eq!(
        schema["definitions"]["fields"]["properties"]["guard"]["additionalProperties"],
        false
    );
    let text = format!("{schema:#}\n");
    if std::env::var_os("HOLDFAST_UPDATE_SCHEMA").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    assert!(
        std::fs::read_to_string(&path).is_ok_and(|stored| stored == text),
        "run `make reference`"
    );
}
