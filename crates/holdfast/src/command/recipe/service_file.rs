//! The service file with which `holdfast recipe test` runs a recipe.

use std::path::{Path, PathBuf};

use holdfast_client::v1;
use spec::recipe::{Kind, Recipe};

/// The name of the secret that all required parameters refer to.
pub const SECRET: &str = "password";

/// The service that runs the recipe.
pub struct ServiceFile {
    pub path: PathBuf,
    pub component: String,
    fields: toml::Table,
    /// The recipe's other components.
    others: Vec<String>,
}

/// Keeps each update short.
fn short_bake() -> toml::Table {
    toml::toml! { update = { bake = "1s" } }
}

fn merge(table: &mut toml::Table, other: toml::Table) {
    for (key, value) in other {
        match (table.get_mut(&key), value) {
            (Some(toml::Value::Table(inner)), toml::Value::Table(value)) => merge(inner, value),
            (_, value) => drop(table.insert(key, value)),
        }
    }
}

impl ServiceFile {
    /// Prepares a file in `directory`, which has a copy of the recipe in `recipe/`. `settings` are lines of TOML.
    pub fn new(recipe: &Recipe, settings: &[String], directory: &Path) -> Result<ServiceFile, String> {
        let mut fields = short_bake();
        fields.insert("listeners".to_owned(), toml::Value::Array(Vec::new()));
        let reference = if recipe.name.contains('/') {
            "./recipe"
        } else {
            &recipe.name
        };
        fields.insert("recipe".to_owned(), reference.into());
        let parameters = recipe.manifest.parameters.iter();
        let secrets =
            parameters.filter(|(_, parameter)| parameter.required && parameter.kind == Kind::Secret);
        fields.extend(secrets.map(|(name, _)| (name.clone(), SECRET.into())));
        for line in settings {
            merge(
                &mut fields,
                line.parse()
                    .map_err(|error| format!("invalid --set {line:?}: {error}"))?,
            );
        }
        Ok(ServiceFile {
            path: directory.join("service.toml"),
            component: recipe.main_component().to_owned(),
            fields,
            others: recipe.component_names().skip(1).map(str::to_owned).collect(),
        })
    }

    /// Writes the file with some more lines of TOML, and returns its specification.
    pub fn write(&self, changes: &[&String]) -> Result<v1::Spec, String> {
        let mut fields = self.fields.clone();
        for lines in changes {
            merge(
                &mut fields,
                lines
                    .parse()
                    .map_err(|error| format!("invalid TOML in the recipe's [test]: {error}"))?,
            );
        }
        let mut others = short_bake();
        if fields.contains_key("kubernetes") {
            let shared = fields.clone().into_iter();
            others.extend(
                shared.filter(|(key, _)| ["kubernetes", "placement", "user"].contains(&key.as_str())),
            );
        }
        let mut components = toml::Table::from_iter([(self.component.clone(), fields.into())]);
        components.extend(
            self.others
                .iter()
                .map(|name| (name.clone(), others.clone().into())),
        );
        let service = toml::Table::from_iter([
            ("name".to_owned(), "test".into()),
            ("components".to_owned(), components.into()),
        ]);
        std::fs::write(&self.path, service.to_string())
            .map_err(|error| format!("cannot write the service file: {error}"))?;
        Ok(spec::read_all(&self.path)
            .map_err(|error| error.to_string())?
            .remove(0)
            .spec)
    }
}
