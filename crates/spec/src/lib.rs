//! Service files: the desired state of a service, written in TOML, YAML or JSON.
//!
//! [`load`] parses a file and validates it with the same rules as the cluster. Every error names the file,
//! the line and the field. [`File::from_spec`] converts a specification back for printing, and [`changes`]
//! compares two specifications field by field.

mod check;
mod convert;
mod diff;
mod error;
mod file;
mod foreign;
pub mod limits;
mod lists;
mod node;
mod parse;
pub mod policy;
pub mod recipe;
pub mod skyserve;
mod source;
#[cfg(test)]
mod tests;
pub mod units;
pub mod week;

pub use diff::{Change, additions, changes};
pub use error::{Error, FieldError};
pub use file::File;
pub use service_machine::guard::{action, class};

use holdfast_api::v1;
use parse::Document;
use prost::Message;
use source::Source;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// An example service file that documents every field of a service without components.
pub const EXAMPLE: &str = include_str!("../../../examples/services/every-field.toml");

/// An example service file that documents components and their fields.
pub const COMPONENTS_EXAMPLE: &str = include_str!("../../../examples/services/components.toml");

/// An example service file that documents sites, waves and the guard.
pub const SITES_EXAMPLE: &str = include_str!("../../../examples/services/sites.toml");

/// An example service file that documents the `[entities]` table.
pub const ENTITIES_EXAMPLE: &str = include_str!("../../../examples/services/entities.toml");

/// The syntax of a service file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    Toml,
    Yaml,
    Json,
}

/// A validated service file.
#[derive(Clone, Debug, PartialEq)]
pub struct Definition {
    /// `default` if the file names no namespace.
    pub namespace: String,
    /// Whether the file names the namespace.
    pub has_namespace: bool,
    pub name: String,
    /// The secrets that `service apply` creates with random values if they are missing.
    pub generate_secrets: Vec<String>,
    /// Omitted fields are zero or empty. See [`with_defaults`].
    pub spec: v1::Spec,
}

/// The validated services of one file.
#[derive(Debug)]
pub struct Loaded {
    pub definitions: Vec<Definition>,
    path: PathBuf,
    /// The document of each definition.
    documents: Vec<Document>,
}

impl Loaded {
    /// Fails if `hosts` are too few for a `placement.anti_affinity`. Succeeds if there are none yet.
    pub fn check_placement(&self, hosts: &[v1::Host]) -> Result<(), Error> {
        let mut errors = Vec::new();
        for (definition, document) in self.definitions.iter().zip(&self.documents) {
            let found = check::anti_affinity(&definition.spec, hosts).into_iter();
            errors.extend(found.map(|error| document.locate(error)));
        }
        let path = self.path.clone();
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Error::Invalid { path, errors })
        }
    }
}

/// Like [`load`], but returns only the definitions.
pub fn read_all(path: &Path) -> Result<Vec<Definition>, Error> {
    Ok(load(path)?.definitions)
}

/// Reads and validates all services in a file, or in standard input if `path` is `-`.
pub fn load(path: &Path) -> Result<Loaded, Error> {
    let source = Source::read(path)?;
    let documents = Document::parse(&source.text, source.syntax());
    if documents
        .iter()
        .flatten()
        .any(|document| skyserve::is_skyserve(&document.root))
    {
        return Err(Error::SkyServe {
            path: source.path,
            argument: path.to_owned(),
        });
    }
    let invalid = |errors| Error::Invalid {
        path: source.path.clone(),
        errors,
    };
    let mut documents = documents.map_err(|error| invalid(vec![error]))?;
    let mut expander = recipe::Expander::new(path.parent());
    for document in &mut documents {
        expander.expand(document).map_err(|error| invalid(vec![error]))?;
    }
    Ok(Loaded {
        definitions: validate_all(&documents).map_err(invalid)?,
        path: source.path,
        documents,
    })
}

/// Parses and validates a file that defines one service. Returns the first syntax or type error, or all
/// validation errors. It reads no other file, so only built-in recipes are available.
pub fn parse(text: &str, syntax: Syntax) -> Result<Definition, Vec<FieldError>> {
    let mut documents = Document::parse(text, syntax).map_err(|error| vec![error])?;
    let expanded = recipe::Expander::new(None).expand(&mut documents[0]);
    expanded.map_err(|error| vec![error])?;
    match documents.get(1) {
        Some(second) => Err(vec![
            second.locate(FieldError::new("", "expected only one service")),
        ]),
        None => validate(&documents[0]),
    }
}

fn validate_all(documents: &[Document]) -> Result<Vec<Definition>, Vec<FieldError>> {
    let mut definitions = Vec::new();
    let mut names = BTreeSet::new();
    let mut errors = Vec::new();
    for document in documents {
        match validate(document) {
            Ok(new) if !names.insert((new.namespace.clone(), new.name.clone())) => {
                let text = format!("service {} is defined twice", new.name);
                errors.push(document.locate(FieldError::new("name", text)));
            }
            Ok(definition) => definitions.push(definition),
            Err(found) => errors.extend(found),
        }
    }
    if errors.is_empty() {
        Ok(definitions)
    } else {
        Err(errors)
    }
}

fn validate(document: &Document) -> Result<Definition, Vec<FieldError>> {
    if let Some(text) = foreign::describe(&document.root) {
        return Err(vec![document.locate(FieldError::new("", text))]);
    }
    let definition = document.file().and_then(definition);
    let definition = definition.map_err(|error| vec![document.locate(error)])?;
    let spec = to_machine(&definition.spec);
    let schedule = spec.task.as_ref().and_then(|task| task.schedule().err());
    let errors = spec.validate().into_iter().chain(schedule);
    let errors: Vec<FieldError> = errors
        .map(|error| {
            let field = convert::wave_path(&error.field, &definition.spec).unwrap_or(error.field);
            document.locate(FieldError::new(&field, error.text))
        })
        .chain(check::templates(&definition.spec, document))
        .collect();
    if errors.is_empty() {
        Ok(definition)
    } else {
        Err(errors)
    }
}

fn definition(mut file: File) -> Result<Definition, FieldError> {
    let name = file.name.take().unwrap_or_default();
    let namespace = file.namespace.take().filter(|namespace| !namespace.is_empty());
    let has_namespace = namespace.is_some();
    let namespace = namespace.unwrap_or_else(|| "default".to_owned());
    for (field, text) in [("name", &name), ("namespace", &namespace)] {
        if text.contains('/') {
            return Err(FieldError::new(
                field,
                format!("must not contain `/`, got {text:?}"),
            ));
        }
    }
    if name.is_empty() {
        return Err(FieldError::new("name", "is required"));
    }
    let only_in_components = [
        ("shards", file.shards.is_some()),
        ("fixed_shards", file.fixed_shards.is_some()),
        ("after", file.after.is_some()),
        ("discover", file.discover.is_some()),
    ];
    if let Some((field, _)) = only_in_components.iter().find(|(_, is_set)| *is_set) {
        return Err(FieldError::new(field, "applies only under [components.NAME]"));
    }
    let generate_secrets = file.generate_secrets.take().unwrap_or_default();
    let spec = file.into_spec()?;
    let machine = to_machine(&spec);
    let used: BTreeSet<&String> = machine.secrets().map(|secret| &secret.name).collect();
    let is_unused = |name: &&String| !used.contains(name);
    if let Some(unused) = generate_secrets.iter().find(is_unused) {
        let text = format!("the service does not use a secret named {unused:?}");
        return Err(FieldError::new("generate_secrets", text));
    }
    Ok(Definition {
        namespace,
        has_namespace,
        generate_secrets,
        name,
        spec,
    })
}

/// Fills in omitted fields with this build's defaults, as the cluster does when it stores a specification.
pub fn with_defaults(spec: &v1::Spec) -> v1::Spec {
    transcode(&to_machine(spec))
}

/// Returns each component's name and specification, or else the service's own under an empty name.
pub fn parts(spec: &v1::Spec) -> impl Iterator<Item = (&str, &v1::Spec)> {
    let components = spec.components.iter();
    let components =
        components.filter_map(|component| Some((component.name.as_str(), component.spec.as_ref()?)));
    components.chain(spec.components.is_empty().then_some(("", spec)))
}

/// Converts to the state machine's type and fills in the defaults.
pub fn to_machine(spec: &v1::Spec) -> service_machine::Spec {
    transcode::<_, service_machine::Spec>(spec).with_defaults()
}

/// Converts between two protobuf messages that have the same wire format.
fn transcode<A: Message, B: Message + Default>(message: &A) -> B {
    B::decode(message.encode_to_vec().as_slice()).expect("both messages have the same fields")
}
