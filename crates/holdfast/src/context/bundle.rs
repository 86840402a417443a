//! A context together with the content of its files, to be carried to another machine.

use super::{Context, ContextFile};
use crate::failure::{Failure, Result};
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;

/// Endpoints, and certificates and a key in PEM. It has no `Debug`, because of the key.
#[derive(Serialize, Deserialize)]
pub struct Bundle {
    pub endpoints: Vec<String>,
    pub cacert: String,
    pub cert: String,
    pub key: String,
}

impl Bundle {
    /// Parses the JSON of a bundle.
    pub fn read(input: impl Read) -> Result<Bundle> {
        let text = holdfast_file::read_from(input)
            .map_err(|error| Failure::usage(format!("cannot read the input: {error}")))?;
        let parsed: Option<Bundle> = serde_json::from_str(&text).ok();
        let is_usable =
            |bundle: &Bundle| pki::Key::from_pem(&bundle.key).is_ok() && !bundle.endpoints.is_empty();
        parsed
            .filter(is_usable)
            .ok_or_else(|| Failure::usage("the input is not the output of `holdfast setup --admin`"))
    }

    /// Writes its files, and adds a context that becomes current. Replaces neither a context nor a key.
    pub fn store(self, file: &ContextFile, name: &str) -> Result {
        file.update(|all| {
            let parent = file.0.as_deref().and_then(|path| path.parent());
            let directory = parent.map(|parent| parent.join(name)).unwrap_or_default();
            let failed = |error: &dyn std::fmt::Display| {
                Failure::failed(format!(
                    "cannot store context {name} in {}: {error}",
                    directory.display()
                ))
                .with_hint("choose another name")
            };
            if all.contexts.contains_key(name) {
                return Err(failed(&"the context exists"));
            }
            let created = std::fs::DirBuilder::new().mode(0o700).create(&directory);
            let directory = created
                .and_then(|()| directory.canonicalize())
                .map_err(|error| failed(&error))?;
            let write = |name: &str, text: &str| {
                let path = directory.join(name);
                super::write_private(&path, text)
                    .map(|()| Some(path))
                    .map_err(|error| failed(&error))
            };
            let context = Context {
                cacert: write("ca.crt", &self.cacert)?,
                cert: write("tls.crt", &self.cert)?,
                key: write("tls.key", &self.key)?,
                endpoints: self.endpoints,
                endpoints_checked_ms: Some(0),
                ..Context::default()
            };
            all.contexts.insert(name.to_owned(), context);
            all.current = Some(name.to_owned());
            Ok(())
        })
    }
}
