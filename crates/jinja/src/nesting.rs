//! Bounds the depth of a template's syntax tree before it is compiled.
//!
//! MiniJinja limits nested brackets and blocks, but recurses without a limit over a chain such as `1 + 1 + ...`, `a.b.c...`,
//! `not not ...` or `elif ... elif ...`, so a long one overflows the stack. Its lexer is not a stable interface, so this module
//! finds the tags itself, by the same rules. It leaves every other error to the compiler, which stops at the first one.

use crate::assignments::Assignment;
use crate::{SyntaxError, TEMPLATE_BRANCHES, TEMPLATE_TAG_OPERATORS};

const KEYWORDS: [&[u8]; 6] = [b"and", b"or", b"not", b"if", b"in", b"is"];

/// Fails if a template exceeds [`TEMPLATE_TAG_OPERATORS`] or [`TEMPLATE_BRANCHES`]. Returns its assignments.
pub fn check(template: &str) -> Result<Vec<Assignment>, SyntaxError> {
    let mut assignments = Vec::new();
    // For each open `if`, the number of `elif` branches that were open when it began.
    let mut enclosing = Vec::new();
    let mut branches = 0;
    let mut rest = template;
    while let Some((_, after)) = rest.split_once('{') {
        let refuse = |detail| SyntaxError {
            line: template[..template.len() - after.len()].split('\n').count(),
            detail,
        };
        let (body, end) = match after.split_at_checked(1) {
            Some(("{", body)) => (body, "}}"),
            Some(("%", body)) => (body, "%}"),
            Some(("#", body)) => {
                rest = body.split_once("#}").unwrap_or_default().1;
                continue;
            }
            _ => {
                rest = after;
                continue;
            }
        };
        let (operators, after_tag) = count_operators(body, end);
        rest = after_tag;
        match (end, statement(body).0) {
            ("%}", "if") => enclosing.push(branches),
            ("%}", "elif") => branches += 1,
            ("%}", "endif") => branches = enclosing.pop().unwrap_or(0),
            ("%}", "set") => {
                let tag = template.len() - statement(body).1.len()..template.len() - rest.len();
                assignments.extend(Assignment::parse(template, tag));
            }
            ("%}", "raw") => rest = skip_raw(rest),
            _ => {}
        }
        if operators > TEMPLATE_TAG_OPERATORS {
            return Err(refuse(format!(
                "a tag has more than {TEMPLATE_TAG_OPERATORS} operators"
            )));
        }
        if branches > TEMPLATE_BRANCHES {
            return Err(refuse(format!(
                "an `if` has more than {TEMPLATE_BRANCHES} branches"
            )));
        }
    }
    Ok(assignments)
}

fn is_word(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// Splits the text after `{%` into its first word and the rest.
fn statement(body: &str) -> (&str, &str) {
    let body = body.strip_prefix(['-', '+']).unwrap_or(body).trim_ascii_start();
    body.split_at(body.bytes().take_while(is_word).count())
}

/// Returns the text after the next `{% endraw %}`.
fn skip_raw(text: &str) -> &str {
    let mut ends = text.match_indices("{%").filter_map(|(at, _)| {
        let ("endraw", rest) = statement(&text[at + 2..]) else {
            return None;
        };
        let rest = rest.trim_ascii_start();
        rest.strip_prefix(['-', '+']).unwrap_or(rest).strip_prefix("%}")
    });
    ends.next().unwrap_or_default()
}

/// Returns the number of operators in a tag that closes with `end`, and the text after it.
fn count_operators<'a>(body: &'a str, end: &str) -> (usize, &'a str) {
    let bytes = body.as_bytes();
    let mut operators = 0;
    let mut open_brackets = 0isize;
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        let rest = &bytes[at..];
        if open_brackets == 0 && rest.starts_with(end.as_bytes()) {
            return (operators, &body[at + end.len()..]);
        }
        at += 1;
        match byte {
            b'"' | b'\'' => {
                while let Some(inner) = bytes.get(at).filter(|inner| *inner != byte) {
                    at += if *inner == b'\\' { 2 } else { 1 };
                }
                at += 1;
            }
            b'(' | b'[' | b'{' => {
                open_brackets += 1;
                operators += 1;
            }
            b')' | b']' | b'}' => open_brackets -= 1,
            b',' | b':' => {}
            _ if is_word(byte) => {
                let word = &rest[..rest.iter().take_while(|byte| is_word(byte)).count()];
                // A keyword may follow a number without a space.
                let has_suffix = byte.is_ascii_digit() && !word.iter().all(u8::is_ascii_digit);
                operators += usize::from(has_suffix || KEYWORDS.contains(&word));
                at += word.len() - 1;
            }
            _ => operators += usize::from(byte.is_ascii_punctuation()),
        }
    }
    (operators, "")
}

#[cfg(test)]
mod tests {
    use crate::{TEMPLATE_BRANCHES, TEMPLATE_TAG_OPERATORS, check, render};

    #[test]
    fn long_chains_are_refused() {
        let preludes = [
            "",
            "{# {{ ' #}",
            "{%- raw %} endraw {{ ' {% endraw -%}",
            "{{ {'a': {'b': '\\'}}'}} }}",
        ];
        for (start, link, end, reason) in [
            ("{{ 1", "+1", " }}", "operators"),
            ("{{ '}}'", "|e", " }}", "operators"),
            ("{{ a", ".b", " }}", "operators"),
            ("{{ a", "()", " }}", "operators"),
            ("{{ ", "1or ", "1 }}", "operators"),
            ("{% if ", "not ", "a %}{% endif %}", "operators"),
            (
                "{% if a %}",
                "{% elif a %}{% if a %}{% endif %}",
                "{% endif %}",
                "branches",
            ),
        ] {
            for prelude in preludes {
                let template = format!("{prelude}\n{start}{}{end}", link.repeat(30_000));
                let error = check(&template).unwrap_err();
                assert!(
                    error.line == 2 && error.detail.contains(reason),
                    "{link}: {error:?}"
                );
                assert!(
                    render("a", &template, &())
                        .unwrap_err()
                        .to_string()
                        .contains(reason)
                );
            }
        }
    }

    #[test]
    fn deepest_template_renders() {
        let brackets = 20;
        let sum = "+n".repeat(TEMPLATE_TAG_OPERATORS - brackets);
        let template = [
            "{% set n = 1 %}".to_owned(),
            "{% with %}".repeat(100),
            "{% if false %}".to_owned(),
            "{% elif false %}".repeat(TEMPLATE_BRANCHES),
            "{% else %}".to_owned(),
            format!("{{{{ {}n{sum}{} }}}}", "(".repeat(brackets), ")".repeat(brackets)),
            "{% endif %}".to_owned(),
            "{% endwith %}".repeat(100),
        ];
        assert_eq!(render("a", &template.concat(), &()).unwrap(), b"181");
    }

    #[test]
    fn text_strings_and_lists_are_not_counted() {
        let signs = "+".repeat(1000);
        let template = format!(
            "{signs}{{# {signs} #}}{{% raw %}}{{{{{signs}{{% endraw %}}{{{{ '{signs}' }}}}{{{{ [{}] }}}}{}",
            "1, ".repeat(1000),
            "{% if a %}{% elif b %}{% endif %}".repeat(1000)
        );
        assert_eq!(check(&template), Ok(()));
    }
}
