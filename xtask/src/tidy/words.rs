//! Bans vague words and other systems' terminology from the names of files, items, fields and bindings. Only
//! declarations are checked, so names from external crates are unaffected.

use proc_macro2::Ident;
use syn::visit::Visit;

use super::finding::Finding;
use super::source::Source;

/// The banned words, each with its replacement.
pub const BANNED: &[(&str, &str)] = &[
    ("tablet", "partition"),
    ("master", "leader"),
    (
        "manager",
        "a noun for its role, such as registry, scheduler or router",
    ),
    ("helper", "a verb for what it does"),
    ("util", "the name of what it operates on"),
    ("misc", "the name of what it contains"),
];

/// Checks each component of a path.
pub fn check_path(path: &str) -> Vec<Finding> {
    path.split('/')
        .flat_map(|part| check_name(path, 0, "path", part))
        .collect()
}

/// Checks the names a file declares.
pub fn check(source: &Source<'_>) -> Vec<Finding> {
    let mut names = NameCollector { declared: Vec::new() };
    names.visit_file(&source.tree);
    let declared = names.declared.iter();
    declared
        .flat_map(|(name, line)| check_name(source.path, *line, "name", name))
        .collect()
}

fn check_name(path: &str, line: usize, kind: &str, name: &str) -> Option<Finding> {
    let words = words_of(name);
    let (word, replacement) = BANNED
        .iter()
        .find(|(banned, _)| words.iter().any(|word| matches_word(word, banned)))?;
    Some(Finding::new(
        path,
        line,
        format!("{kind} `{name}` uses the word {word}"),
        format!("use {replacement}"),
    ))
}

/// Whether `word` is `banned` or its plural.
fn matches_word(word: &str, banned: &str) -> bool {
    word.strip_prefix(banned)
        .is_some_and(|rest| rest.is_empty() || rest == "s")
}

/// Splits `snake_case`, `kebab-case`, `file.name` and `CamelCase` into lowercase words.
pub fn words_of(name: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut previous_lower = false;
    for c in name.chars() {
        if !c.is_alphanumeric() || (c.is_uppercase() && previous_lower) {
            words.push(String::new());
        }
        previous_lower = c.is_lowercase() || c.is_numeric();
        if c.is_alphanumeric() {
            let last = words.last_mut().expect("there is always a word");
            last.extend(c.to_lowercase());
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

struct NameCollector {
    declared: Vec<(String, usize)>,
}

impl NameCollector {
    fn add(&mut self, name: &Ident) {
        self.declared.push((name.to_string(), name.span().start().line));
    }
}

/// Generates visitor methods that record the name a node declares and then visit its children.
macro_rules! declares {
    ($($method:ident $kind:ident ($node:ident) $name:expr;)*) => {
        $(fn $method(&mut self, $node: &'ast syn::$kind) {
            self.add($name);
            syn::visit::$method(self, $node);
        })*
    };
}

impl<'ast> Visit<'ast> for NameCollector {
    declares! {
        visit_signature Signature (node) &node.ident;
        visit_item_struct ItemStruct (node) &node.ident;
        visit_item_enum ItemEnum (node) &node.ident;
        visit_item_trait ItemTrait (node) &node.ident;
        visit_item_type ItemType (node) &node.ident;
        visit_item_const ItemConst (node) &node.ident;
        visit_item_static ItemStatic (node) &node.ident;
        visit_item_mod ItemMod (node) &node.ident;
        visit_impl_item_const ImplItemConst (node) &node.ident;
        visit_variant Variant (node) &node.ident;
        visit_pat_ident PatIdent (node) &node.ident;
        visit_use_rename UseRename (node) &node.rename;
    }

    fn visit_field(&mut self, node: &'ast syn::Field) {
        if let Some(name) = &node.ident {
            self.add(name);
        }
        syn::visit::visit_field(self, node);
    }
}
