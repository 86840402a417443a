//! Bounds the nesting of the values that a template builds.
//!
//! MiniJinja prints, compares and drops a value recursively, so `{% set ns.a = [ns.a] %}` in a long loop overflows the stack.
//! It has no hook for that. A value passes from one iteration to the next only through `set`, so each assigned expression
//! is wrapped in a filter that measures it. The wrapping adds no line, which keeps the positions in errors.
//!
//! This stops mistakes. It is no sandbox: the filter cannot see into a lazy sequence inside a list, and a service's author
//! runs commands on the host anyway.

use std::ops::Range;

use minijinja::value::ValueKind;
use minijinja::{Error, ErrorKind, State, Value};

use crate::TEMPLATE_VALUE_DEPTH;

/// The name of [`check`] in a template.
pub const FILTER: &str = "_check_assignment";
/// How many items are measured for one unit of fuel.
const ITEMS_PER_FUEL: usize = 16;

/// A tag `{% set TARGET = EXPRESSION %}`.
pub struct Assignment {
    expression: Range<usize>,
    is_to_namespace: bool,
}

impl Assignment {
    /// Parses the part of a tag that follows `set`. Returns `None` for a block, which assigns text, and for an incomplete tag.
    pub fn parse(template: &str, tag: Range<usize>) -> Option<Assignment> {
        let body = template.get(tag.clone())?.strip_suffix("%}")?;
        let body = body.strip_suffix(['-', '+']).unwrap_or(body);
        let (target, expression) = body.split_once('=')?;
        let end = tag.start + body.len();
        (!target.contains('|') && !expression.trim().is_empty()).then(|| Assignment {
            expression: end - expression.len()..end,
            is_to_namespace: target.contains('.'),
        })
    }
}

/// Returns the template with each assignment passed through [`FILTER`].
pub fn guard(template: &str, assignments: &[Assignment]) -> String {
    let mut guarded = String::new();
    let mut copied = 0;
    for assignment in assignments {
        let before = &template[copied..assignment.expression.start];
        let expression = &template[assignment.expression.clone()];
        guarded += &format!("{before}({expression})|{FILTER}({}) ", assignment.is_to_namespace);
        copied = assignment.expression.end;
    }
    guarded + &template[copied..]
}

/// Returns a value unless it is nested too deeply. A namespace inside a namespace is refused too, because a later assignment
/// could deepen it unseen, or close a cycle.
pub fn check(state: &State, value: &Value, is_to_namespace: bool) -> Result<Value, Error> {
    measure(state, value, is_to_namespace, 0)?;
    if is_to_namespace && value.kind() == ValueKind::Iterable {
        // A lazy sequence holds the one that it was made from.
        return Ok(value.try_iter()?.collect());
    }
    Ok(value.clone())
}

fn measure(state: &State, value: &Value, is_to_namespace: bool, depth: usize) -> Result<(), Error> {
    if !matches!(
        value.kind(),
        ValueKind::Seq | ValueKind::Map | ValueKind::Iterable
    ) {
        return Ok(());
    }
    let refuse = |detail: String| Err(Error::new(ErrorKind::InvalidOperation, detail));
    if depth == TEMPLATE_VALUE_DEPTH {
        return refuse(format!(
            "a value is nested more than {TEMPLATE_VALUE_DEPTH} levels deep"
        ));
    }
    let type_name = value.as_object().map(|object| object.type_name());
    if is_to_namespace && type_name.is_some_and(|name| name.ends_with("::Namespace")) {
        return refuse("a namespace cannot be stored in a namespace".to_owned());
    }
    for (index, item) in value.try_iter().into_iter().flatten().enumerate() {
        state.consume_fuel(u64::from(index % ITEMS_PER_FUEL == 0))?;
        measure(state, &item, is_to_namespace, depth + 1)?;
        if value.kind() == ValueKind::Map {
            measure(state, &value.get_item(&item)?, is_to_namespace, depth + 1)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::render;

    fn in_loop(expression: &str) -> Result<Vec<u8>, String> {
        let template = format!(
            "{{% set ns = namespace(a=[1]) %}}{{% for i in range(100000) %}}\n\
             {{%- set ns.a = {expression} -%}}{{% endfor %}}{{{{ ns.a }}}}"
        );
        render("a", &template, &()).map_err(|error| error.to_string())
    }

    #[test]
    fn values_that_deepen_in_a_loop_are_refused() {
        for (expression, reason) in [
            ("[ns.a]", "100 levels deep (in a:2)"),
            ("{'k': ns.a}", "100 levels deep"),
            ("ns.a, 1", "100 levels deep"),
            ("ns", "cannot be stored"),
            ("[namespace(a=ns.a)]", "cannot be stored"),
        ] {
            let error = in_loop(expression).unwrap_err();
            assert!(error.contains(reason), "{expression}: {error}");
        }
        assert_eq!(in_loop("ns.a|reverse").unwrap(), b"[1]");
    }

    #[test]
    fn assignments_keep_their_meaning() {
        let template = "{% set a, b = 1, '%}=' %}{% set c = missing %}{% set d = 2 if a == 1 else 3 -%} \
                        {% set e | indent(width=1) %}x{% endset %}{% set ns = namespace(l=[]) %}\
                        {% for i in range(3) %}{% set ns.l = ns.l + [i] %}{% endfor %}\
                        {{ a }}{{ b }}{{ c is defined or 'no' }}{{ d }}{{ e }}{{ ns.l|join }}\
                        {% raw %}{% set f = 1 %}{% endraw %}";
        assert_eq!(render("a", template, &()).unwrap(), b"1%}=no2x012{% set f = 1 %}");
    }
}
