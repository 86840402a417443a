//! Recipes: a manifest with typed parameters, and the files of its hooks.
//!
//! A recipe is expanded when a service file is read, so the cluster stores an ordinary specification. [`update`] gives a stored
//! one a newer recipe without that file. See docs/guides/writing-recipes.md for the format.

mod built_in;
mod expand;
#[cfg(test)]
mod tests;
mod update;

use std::collections::BTreeMap;
use std::path::Path;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::Syntax;
use crate::limits::{FILE_KEY_BYTES, RECIPE_BYTES, RECIPE_ENTRIES};
use crate::node::Node;
use crate::parse::Document;
use crate::source::Source;
pub(crate) use expand::Expander;
pub use update::{unsafe_origin, update};

/// The name of the manifest within a recipe's directory.
pub const MANIFEST: &str = "recipe.toml";

/// A recipe with all of its files.
#[derive(Clone, Debug)]
pub struct Recipe {
    /// A built-in recipe's name, or that of the directory.
    pub name: String,
    pub manifest: Manifest,
    /// The files that the manifest names, and the manifest itself.
    pub files: BTreeMap<String, String>,
    /// The manifest's components. The first is the one that a service file names.
    components: Vec<(String, Node)>,
    /// The size of the other files, each counted once for every component that includes it.
    included_bytes: usize,
    /// The [`Node::weight`] of the manifest.
    manifest_weight: usize,
}

/// The fields of `recipe.toml`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// Increases with each change of the recipe.
    pub version: u32,
    pub description: String,
    #[serde(default)]
    pub parameters: BTreeMap<String, Parameter>,
    /// What a host needs, each with a shell command that succeeds if it has that. `holdfast doctor` runs them.
    #[serde(default, skip_serializing)]
    pub prerequisites: BTreeMap<String, String>,
    #[serde(skip_serializing)]
    pub test: Option<Test>,
    #[serde(rename = "components", skip_serializing)]
    _components: IgnoredAny,
}

/// A key that a component with this recipe accepts.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Parameter {
    #[serde(rename = "type")]
    pub kind: Kind,
    pub description: String,
    #[serde(default)]
    pub required: bool,
    /// The environment variable that holds it, or their prefix. Without `reload`, changing it restarts the instances.
    pub variable: Option<String>,
    /// Whether a secret changes without a restart.
    #[serde(default)]
    pub reload: bool,
    /// For a boolean, the component that exists only if it is true. That component gets all parameters.
    pub enables: Option<String>,
    /// The other parameters that it needs.
    #[serde(default)]
    pub requires: Vec<String>,
    /// For a certificate of the user's, the `tls` that the components then have: `off` or `unsupported`.
    pub tls: Option<String>,
    /// The keys that a table must not have, because the recipe sets them.
    #[serde(default)]
    pub reserved: Vec<String>,
}

/// The type of a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// One line.
    Text,
    Boolean,
    /// Lines of text.
    List,
    /// A line of text for each name.
    Table,
    /// The name of a secret.
    Secret,
    /// The name of a secret that the instance gets as a file.
    SecretFile,
    /// The name of a secret for each name.
    Secrets,
}

/// What `holdfast recipe test` needs to know.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Test {
    /// The script that writes and reads keys.
    pub client: String,
    /// Whether a failover keeps every acknowledged write.
    #[serde(default)]
    pub lossless: bool,
    /// Whether the client has `hold` and `disturb`, which act like the database's other users.
    #[serde(default)]
    pub disturbs: bool,
    /// Parameters that need a restart, as TOML.
    pub change: Option<String>,
    /// Parameters that `validate` must reject, as TOML.
    pub invalid: Option<String>,
    /// Parameters that could get in the way of a failover, each as TOML. Those that the recipe accepts must work together.
    #[serde(default)]
    pub options: Vec<String>,
}

impl Recipe {
    /// All built-in recipes.
    pub fn built_in() -> Vec<Recipe> {
        let load =
            |(name, _): &(&str, _)| Recipe::find(name, None).expect("a test loads each built-in recipe");
        built_in::RECIPES.iter().map(load).collect()
    }

    /// Loads a built-in recipe or, if `reference` has a slash, a directory below `base`.
    pub fn find(reference: &str, base: Option<&Path>) -> Result<Recipe, String> {
        if reference.contains('/') {
            let directory = base
                .ok_or("only built-in recipes are available here")?
                .join(reference);
            let absolute = directory
                .canonicalize()
                .map_err(|error| format!("cannot read {}: {error}", directory.display()))?;
            let name = absolute.file_name().unwrap_or_default().to_string_lossy();
            let read = |file: &str| Source::read(&directory.join(file)).map_err(|error| error.to_string());
            // A shell takes a carriage return for part of a word.
            return Recipe::load(&format!("./{name}"), |file| {
                Ok(read(file)?.text.replace("\r\n", "\n"))
            });
        }
        let Some((_, files)) = built_in::RECIPES.iter().find(|(name, _)| *name == reference) else {
            let names: Vec<&str> = built_in::RECIPES.iter().map(|(name, _)| *name).collect();
            return Err(format!(
                "there is no built-in recipe {reference:?}; use one of {}, or a directory such as ./{reference}",
                names.join(", ")
            ));
        };
        Recipe::load(reference, |file| {
            let found = files.iter().find(|(name, _)| *name == file);
            found
                .map(|(_, text)| (*text).to_owned())
                .ok_or_else(|| format!("{file} is not built in"))
        })
    }

    fn load(name: &str, read: impl Fn(&str) -> Result<String, String>) -> Result<Recipe, String> {
        let text = read(MANIFEST)?;
        let invalid = |error: crate::FieldError| format!("{name}/{MANIFEST}:{error}");
        let document = Document::parse(&text, Syntax::Toml).map_err(invalid)?.remove(0);
        let manifest: Manifest = serde_path_to_error::deserialize(&document.root)
            .map_err(|error| invalid(document.locate(crate::FieldError::from_serde(&error))))?;
        let components = document
            .root
            .get("components")
            .map_or(&[][..], Node::fields)
            .to_vec();
        if components.is_empty() {
            return Err(format!("{name}/{MANIFEST} has no component"));
        }
        let mut names: Vec<String> = components
            .iter()
            .flat_map(|(_, component)| included(component))
            .collect();
        names.extend(manifest.test.iter().map(|test| test.client.clone()));
        if components.len().max(manifest.parameters.len()).max(names.len()) > RECIPE_ENTRIES {
            return Err(format!(
                "{name}/{MANIFEST} has more than {RECIPE_ENTRIES} components, parameters or files"
            ));
        }
        let mut variables = manifest
            .parameters
            .values()
            .flat_map(|parameter| &parameter.variable);
        if variables.any(|variable| variable.len() > FILE_KEY_BYTES) {
            return Err(format!(
                "{name}/{MANIFEST} has a variable longer than {FILE_KEY_BYTES} bytes"
            ));
        }
        let mut files = BTreeMap::from([(MANIFEST.to_owned(), text)]);
        let mut included_bytes = 0;
        for file in names {
            if file.contains('/') {
                return Err(format!(
                    "{name}/{MANIFEST} names {file}, which is outside its directory"
                ));
            }
            let text = read(&file)?;
            included_bytes += text.len();
            if included_bytes > RECIPE_BYTES {
                return Err(format!(
                    "the files of {name} are larger than {} MiB",
                    RECIPE_BYTES >> 20
                ));
            }
            files.insert(file, text);
        }
        Ok(Recipe {
            name: name.to_owned(),
            manifest,
            files,
            components,
            included_bytes,
            manifest_weight: document.root.weight(),
        })
    }

    /// Writes the files into an existing directory.
    pub fn write_to(&self, directory: &Path) -> std::io::Result<()> {
        self.files
            .iter()
            .try_for_each(|(name, text)| std::fs::write(directory.join(name), text))
    }

    /// The name of the component that takes the parameters.
    pub fn main_component(&self) -> &str {
        &self.components[0].0
    }

    /// The names of the components that always exist, the main one first.
    pub fn component_names(&self) -> impl Iterator<Item = &str> {
        let names = self.components.iter().map(|(name, _)| name.as_str());
        names.filter(|name| self.switch_of(name).is_none())
    }

    /// The parameter that enables an optional component.
    fn switch_of(&self, component: &str) -> Option<&str> {
        let mut parameters = self.manifest.parameters.iter();
        let (name, _) = parameters.find(|(_, parameter)| parameter.enables.as_deref() == Some(component))?;
        Some(name)
    }
}

/// The names in a component's `include`.
fn included(component: &Node) -> Vec<String> {
    let names = component
        .get("include")
        .and_then(|names| Vec::deserialize(names).ok());
    names.unwrap_or_default()
}

/// The version of the built-in recipe of this name, if there is one.
pub fn built_in_version(name: &str) -> Option<u32> {
    Some(Recipe::find(name, None).ok()?.manifest.version)
}
