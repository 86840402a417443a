//! Replaces each component's `recipe` and parameters by the fields that they stand for.
//!
//! A parameter's value is never evaluated by a template or a shell. It becomes an environment variable, a reference to a secret,
//! or a quoted assignment in `parameters.sh`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;
use types::workload_tls::OFF;

use super::{Kind, Parameter, Recipe, included};
use crate::FieldError;
use crate::limits::{RECIPE_ENTRIES, RECIPE_EXPANSION_BYTES};
use crate::node::Node;
use crate::parse::{Document, child};

/// The file with the parameters that have no variable, and with `true` for each secret that is set.
pub(super) const PARAMETERS: &str = "parameters.sh";
/// What a template has in place of a brace that would open a tag.
const BRACE: &str = "{{ '{' }}";

/// Expands the recipes of one file's documents, within [`RECIPE_EXPANSION_BYTES`].
pub struct Expander<'a> {
    base: Option<&'a Path>,
    /// The recipes that have been loaded, by their reference.
    recipes: BTreeMap<String, Recipe>,
    expanded_bytes: usize,
}

impl Expander<'_> {
    /// `base` is the directory of the file, if it may refer to others.
    pub fn new(base: Option<&Path>) -> Expander<'_> {
        Expander {
            base,
            recipes: BTreeMap::new(),
            expanded_bytes: 0,
        }
    }

    pub fn expand(&mut self, document: &mut Document) -> Result<(), FieldError> {
        if document.root.get("recipe").is_some() {
            return Err(document.locate(FieldError::new("recipe", "belongs under [components.NAME]")));
        }
        let has_user = document.root.get("user").is_some();
        let mut components = document
            .root
            .get("components")
            .map_or(&[][..], Node::fields)
            .to_vec();
        let mut is_changed = false;
        for index in 0..components.len() {
            // Validation reports a smaller excess, along with the other errors.
            if components.len() > RECIPE_ENTRIES {
                let text = format!(
                    "must be at most {}, got {}",
                    types::limits::COMPONENTS,
                    components.len()
                );
                return Err(document.locate(FieldError::new("components", text)));
            }
            let (name, own) = &mut components[index];
            let Some(reference) = take(own, "recipe") else {
                continue;
            };
            let path = child("components", name);
            let recipe = self
                .admit(&reference, own)
                .map_err(|text| FieldError::new("recipe", text));
            let expanded = recipe.and_then(|recipe| expand_component(recipe, name, own));
            for (name, mut defaults) in expanded.map_err(|error| document.locate(error.within(&path)))? {
                if has_user {
                    take(&mut defaults, "user");
                }
                match components.iter_mut().find(|(known, _)| *known == name) {
                    Some((_, own)) => *own = merge(defaults, std::mem::take(own)),
                    None => components.push((name, defaults)),
                }
            }
            is_changed = true;
        }
        if is_changed {
            set(&mut document.root, &["components"], Node::Table(components));
        }
        Ok(())
    }

    /// Loads a component's recipe, and counts what it will expand to. Any of its components may get a copy of each parameter.
    fn admit(&mut self, reference: &Node, own: &Node) -> Result<&Recipe, String> {
        let reference = reference.text().ok_or("expected a recipe's name or directory")?;
        let recipe = match self.recipes.entry(reference.to_owned()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Recipe::find(reference, self.base)?),
        };
        let each_component = recipe.manifest_weight + own.weight();
        self.expanded_bytes += recipe.included_bytes + recipe.components.len() * each_component;
        if self.expanded_bytes > RECIPE_EXPANSION_BYTES {
            let limit = RECIPE_EXPANSION_BYTES >> 20;
            return Err(format!(
                "the file's recipes expand to more than {limit} MiB; split the file"
            ));
        }
        Ok(recipe)
    }
}

/// Takes the parameters from `own`, and returns the recipe's components.
fn expand_component(recipe: &Recipe, name: &str, own: &mut Node) -> Result<Vec<(String, Node)>, FieldError> {
    let invalid = |text: String| FieldError::new("recipe", text);
    let main = recipe.main_component();
    if recipe.component_names().count() > 1 && name != main {
        return Err(invalid(format!(
            "its components refer to each other, so this one must be named `{main}`"
        )));
    }
    let parameters = &recipe.manifest.parameters;
    let is_enabled = |switch: &str| own.get(switch).is_some_and(|value| parse(value) == Ok(true));
    let optional = parameters
        .values()
        .filter_map(|parameter| parameter.enables.as_deref());
    let absent: BTreeSet<&str> = optional
        .filter(|component| !recipe.switch_of(component).is_some_and(is_enabled))
        .collect();
    let exists = |component: &str| !absent.contains(component);
    let mut components = recipe.components.clone();
    components.retain(|(component, _)| exists(component));
    if components[1..].iter().any(|(other, _)| other == name) {
        return Err(invalid(format!(
            "the recipe adds a component `{name}`, so this one needs another name"
        )));
    }
    // The main component and the optional ones take all parameters.
    let takers = 1 + components[1..]
        .iter()
        .filter(|(other, _)| recipe.switch_of(other).is_some())
        .count();
    components[1..].sort_by_key(|(other, _)| recipe.switch_of(other).is_none());
    components[0].0 = name.to_owned();
    for (_, component) in &mut components {
        for file in included(component) {
            set(
                component,
                &["files", &file],
                text(&verbatim(&recipe.files[&file])),
            );
        }
        take(component, "include");
        set(component, &["origin", "recipe"], text(&recipe.name));
        set(
            component,
            &["origin", "version"],
            text(&recipe.manifest.version.to_string()),
        );
        for field in ["after", "discover"] {
            let others = component
                .get(field)
                .and_then(|names| parse::<Vec<String>>(names).ok());
            let Some(others) = others else { continue };
            let existing = others.iter().filter(|other| exists(other));
            let renamed = existing.map(|other| text(if other == main { name } else { other }));
            set(component, &[field], Node::List(renamed.collect()));
        }
    }
    let values: BTreeMap<&String, Node> = parameters
        .keys()
        .filter_map(|key| Some((key, take(own, key)?)))
        .collect();
    let declined = (own.get("tls").and_then(Node::text) == Some(OFF)).then_some(OFF);
    let implied = values.keys().find_map(|key| parameters[*key].tls.as_deref());
    if let Some(tls) = declined.or(implied) {
        for (_, component) in &mut components {
            set(component, &["tls"], text(tls));
        }
    }
    let mut script = String::new();
    for (key, parameter) in parameters {
        let invalid = |text: String| FieldError::new(key, text);
        let value = match values.get(key) {
            None if parameter.required => {
                return Err(invalid(format!("is required: {}", parameter.description)));
            }
            None => String::new(),
            Some(value) => {
                if let Some(missing) = parameter
                    .requires
                    .iter()
                    .find(|other| !values.contains_key(other))
                {
                    return Err(invalid(format!("requires `{missing}`")));
                }
                apply(parameter, value, &mut components, takers).map_err(invalid)?
            }
        };
        if parameter.variable.is_none()
            || matches!(parameter.kind, Kind::Secret | Kind::SecretFile | Kind::Secrets)
        {
            script += &assignment(key, &value);
        }
    }
    let template = verbatim(&script) + &reloaded_variables(&components[0].1);
    for (_, component) in &mut components[..takers] {
        set(component, &["files", PARAMETERS], text(&template));
    }
    Ok(components)
}

fn shell_variable(key: &str) -> String {
    let name = key.to_ascii_uppercase();
    format!(
        "PARAMETER_{}",
        name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
    )
}

/// The line of shell that sets a parameter's variable.
fn assignment(key: &str, value: &str) -> String {
    format!("{}='{}'\n", shell_variable(key), value.replace('\'', r"'\''"))
}

/// Reads a parameter's value back from the template of [`PARAMETERS`].
pub(super) fn assigned_value(template: &str, key: &str) -> Option<String> {
    // No value has a control character other than a line break.
    let script = template.replace(BRACE, "{").replace(r"'\''", "\0");
    let pieces: Vec<&str> = script.split('\'').collect();
    let start = format!("{}=", shell_variable(key));
    let found = pieces
        .chunks_exact(2)
        .find(|pair| pair[0].trim_start() == start)?;
    Some(found[1].replace('\0', "'"))
}

/// A template that exports the secrets that are reloaded. A script that the instance's process starts would otherwise have the
/// values of that process's start.
fn reloaded_variables(component: &Node) -> String {
    let secrets = component.get("secrets").map_or(&[][..], Node::fields).iter();
    secrets
        .filter(|(_, secret)| secret.get("reload").is_some_and(|value| parse(value) == Ok(true)))
        .map(|(variable, _)| {
            format!("export {variable}='{{{{ env.{variable} | replace(\"'\", \"'\\\\''\") }}}}'\n")
        })
        .collect()
}

/// Refers to a secret in each of `components`.
fn add_secret(parameter: &Parameter, variable: &str, name: &str, components: &mut [(String, Node)]) {
    let is_file = parameter.kind == Kind::SecretFile;
    for (_, component) in components {
        let hooks = component.get("hooks");
        let reloads = parameter.reload && hooks.is_some_and(|hooks| hooks.get("reconfigure").is_some());
        set(component, &["secrets", variable, "name"], text(name));
        set(
            component,
            &["secrets", variable, "file"],
            text(&is_file.to_string()),
        );
        set(
            component,
            &["secrets", variable, "reload"],
            text(&reloads.to_string()),
        );
    }
}

/// Adds a parameter's variables and secrets to the components, and returns its value as text. Only the first `takers` get a
/// table of secrets.
fn apply(
    parameter: &Parameter,
    value: &Node,
    components: &mut [(String, Node)],
    takers: usize,
) -> Result<String, String> {
    let variable = parameter.variable.as_deref();
    let needed = || variable.ok_or("the recipe gives this secret no `variable`");
    let lines = match parameter.kind {
        Kind::Text => vec![parse(value)?],
        Kind::Boolean => vec![parse::<bool>(value)?.to_string()],
        Kind::List => parse(value)?,
        Kind::Table => entries(parameter, value)?
            .iter()
            .map(|(name, value)| format!("{name} {value}"))
            .collect(),
        Kind::Secret | Kind::SecretFile => {
            add_secret(parameter, needed()?, &parse::<String>(value)?, components);
            return Ok("true".to_owned());
        }
        Kind::Secrets => {
            let mut lines = Vec::new();
            for (name, secret) in entries(parameter, value)? {
                let existing = components[0].1.get("secrets").map_or(&[][..], Node::fields);
                if existing.len() >= RECIPE_ENTRIES {
                    return Err(format!("the component has more than {RECIPE_ENTRIES} secrets"));
                }
                let variable = format!("{}_{}", needed()?, lines.len() + 1);
                add_secret(parameter, &variable, &secret, &mut components[..takers]);
                lines.push(format!("{name} {variable}"));
            }
            return Ok(lines.join("\n"));
        }
    };
    if lines.iter().any(|line: &String| line.contains(char::is_control)) {
        return Err("a value must be one line, without control characters".to_owned());
    }
    let value = lines.join("\n");
    for (variable, (_, component)) in variable.into_iter().cycle().zip(components) {
        set(component, &["environment", variable], text(&value));
    }
    Ok(value)
}

fn parse<'n, T: Deserialize<'n>>(value: &'n Node) -> Result<T, String> {
    T::deserialize(value).map_err(|error| error.to_string())
}

/// The entries of a table, by name. TOML reads a dotted name, such as `auto_explain.log_min_duration`, as nested tables.
fn entries(parameter: &Parameter, table: &Node) -> Result<BTreeMap<String, String>, String> {
    if !matches!(table, Node::Table(_) | Node::Null) {
        return Err("expected a table".to_owned());
    }
    let normal = |name: &String| name.to_ascii_lowercase().replace('-', "_");
    let reserved: BTreeSet<String> = parameter.reserved.iter().map(normal).collect();
    let mut found = BTreeMap::new();
    let mut open: Vec<(String, &Node)> = table
        .fields()
        .iter()
        .map(|(name, value)| (name.clone(), value))
        .collect();
    while let Some((name, value)) = open.pop() {
        if let Node::Table(fields) = value {
            open.extend(
                fields
                    .iter()
                    .map(|(inner, value)| (format!("{name}.{inner}"), value)),
            );
            continue;
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
        if !name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') || !name.chars().all(is_plain) {
            return Err(format!(
                "{name:?} must be letters, digits, dots, dashes or underscores, and start with a letter"
            ));
        }
        if reserved.contains(&normal(&name)) {
            return Err(format!("`{name}` is managed by the recipe"));
        }
        let value = parse(value).map_err(|error| format!("`{name}`: {error}"))?;
        found.insert(name, value);
    }
    Ok(found)
}

/// A template that renders as `text`.
fn verbatim(text: &str) -> String {
    let mut pieces = text.split('{').peekable();
    let mut template = pieces.next().unwrap_or_default().to_owned();
    while let Some(piece) = pieces.next() {
        let is_before_brace = piece.is_empty() && pieces.peek().is_some();
        let opens_tag = is_before_brace || piece.starts_with(['%', '#']);
        template += if opens_tag { BRACE } else { "{" };
        template += piece;
    }
    template
}

fn text(text: &str) -> Node {
    Node::scalar(text, text)
}

fn take(table: &mut Node, name: &str) -> Option<Node> {
    let Node::Table(fields) = table else {
        return None;
    };
    let index = fields.iter().position(|(known, _)| known == name)?;
    Some(fields.remove(index).1)
}

/// Sets the value at a path of names, and creates the tables on the way.
fn set(node: &mut Node, path: &[&str], value: Node) {
    let Some((name, rest)) = path.split_first() else {
        *node = value;
        return;
    };
    let mut fields = match std::mem::take(node) {
        Node::Table(fields) => fields,
        _ => Vec::new(),
    };
    let index = fields
        .iter()
        .position(|(known, _)| known == name)
        .unwrap_or_else(|| {
            fields.push(((*name).to_owned(), Node::Null));
            fields.len() - 1
        });
    set(&mut fields[index].1, rest, value);
    *node = Node::Table(fields);
}

/// Tables are merged field by field. Any other value of the user's replaces the recipe's.
fn merge(defaults: Node, own: Node) -> Node {
    match (defaults, own) {
        (Node::Table(mut fields), Node::Table(own)) => {
            let positions: BTreeMap<String, usize> =
                fields.iter().map(|(name, _)| name.clone()).zip(0..).collect();
            for (name, value) in own {
                match positions.get(&name) {
                    Some(&at) => fields[at].1 = merge(std::mem::take(&mut fields[at].1), value),
                    None => fields.push((name, value)),
                }
            }
            Node::Table(fields)
        }
        (defaults, Node::Null) => defaults,
        (_, own) => own,
    }
}
