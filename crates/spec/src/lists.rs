//! The list forms of `components` and `ports`, for tools such as Kubernetes that sort the keys of a table. They are converted
//! to tables when a document is loaded, so nothing else knows of them.

use crate::FieldError;
use crate::node::Node;
use crate::parse::{FieldLines, child};
use std::collections::BTreeSet;

/// Converts the lists in a service or a component at `path`, and renames the paths in `lines` to match.
pub fn to_tables(node: Node, path: &str, lines: &mut FieldLines) -> Result<Node, FieldError> {
    let Node::Table(mut fields) = node else {
        return Ok(node);
    };
    for (key, value) in &mut fields {
        let path = child(path, key);
        if let Node::List(items) = value
            && ["components", "ports"].contains(&key.as_str())
            && items.iter().all(|item| matches!(item, Node::Table(_)))
        {
            *value = to_table(std::mem::take(items), key == "ports", &path, lines)?;
        }
        if let Node::Table(components) = value
            && key == "components"
        {
            for (name, component) in components {
                *component = to_tables(std::mem::take(component), &child(&path, name), lines)?;
            }
        }
    }
    Ok(Node::Table(fields))
}

fn to_table(
    items: Vec<Node>,
    is_ports: bool,
    path: &str,
    lines: &mut FieldLines,
) -> Result<Node, FieldError> {
    let mut entries: Vec<(String, Node)> = Vec::new();
    let mut names = BTreeSet::new();
    for (index, item) in items.into_iter().enumerate() {
        let indexed = format!("{path}[{index}]");
        let line = lines.get(&indexed).unwrap_or(1);
        let error = |message: &str| FieldError {
            line,
            ..FieldError::new(&indexed, message)
        };
        let name = item
            .get("name")
            .and_then(Node::text)
            .ok_or_else(|| error("needs a `name`"))?;
        if !names.insert(name.to_owned()) {
            return Err(error(&format!("the name `{name}` is used twice")));
        }
        let mut fields = item.fields().to_vec();
        fields.retain(|(key, _)| key != "name");
        let value = match &fields[..] {
            _ if !is_ports => Node::Table(fields),
            [] => Node::scalar("0", 0),
            [(key, port)] if key == "port" => port.clone(),
            _ => return Err(error("expected only `name` and `port`")),
        };
        lines.rename(&indexed, &child(path, name))?;
        entries.push((name.to_owned(), value));
    }
    Ok(Node::Table(entries))
}

#[cfg(test)]
mod tests {
    use crate::{Syntax, parse};

    #[test]
    fn lists_mean_the_same_as_tables_in_their_order() {
        let tables = "name: a\ncomponents:\n  z: {command: x, ports: {web: 0, admin: 81}}\n  b: {command: y}";
        let lists = "name: a\ncomponents:\n- {name: z, command: x, ports: [{name: web}, {name: admin, port: 81}]}\n\
                     - {name: b, command: y}";
        assert_eq!(
            parse(lists, Syntax::Yaml).unwrap(),
            parse(tables, Syntax::Yaml).unwrap()
        );
        for (wrong, expected) in [
            (
                "- {name: z, command: y}",
                "5: components[2]: the name `z` is used twice",
            ),
            ("- {command: y}", "5: components[2]: needs a `name`"),
            ("- {name: c, comand: y}", "5: unknown field"),
        ] {
            let errors = parse(&format!("{lists}\n{wrong}"), Syntax::Yaml).unwrap_err();
            assert!(errors[0].to_string().starts_with(expected), "{}", errors[0]);
        }
    }
}
