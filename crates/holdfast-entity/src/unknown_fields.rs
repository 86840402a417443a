//! Keeps the fields of a stored state that this code does not know, because newer code has written them.
//!
//! An unknown field of the state itself is stored again as it was. One deeper down belongs to a value that the handler may have
//! moved or replaced, which the JSON does not show. So the state's field that contains it is kept whole if the handler has left it
//! alone, and a change of it is refused.

use serde::de::DeserializeOwned;
use serde_ignored::Path;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// The paths of the unknown fields of a state.
#[derive(Default)]
pub(crate) struct UnknownFields(Vec<Vec<String>>);

impl UnknownFields {
    /// Decodes a state, and notes what that has left out.
    pub(crate) fn decode<S: DeserializeOwned>(stored: &[u8]) -> serde_json::Result<(S, UnknownFields)> {
        let mut paths = Vec::new();
        let mut json = serde_json::Deserializer::from_slice(stored);
        let state = serde_ignored::deserialize(&mut json, |path| paths.push(segments(&path)))?;
        json.end()?;
        Ok((state, UnknownFields(paths)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `after` with the unknown fields of `stored`. `before` is the state as this code encoded it before the handler ran.
    pub(crate) fn restore(&self, stored: &[u8], before: &[u8], after: &[u8]) -> Result<Vec<u8>, String> {
        let refusal = |path: &[String]| {
            format!(
                "the change would drop the stored field {}, which this code does not know; deploy code that knows it, or raise the \
                 schema version to remove it",
                path.join(".")
            )
        };
        if is_same(before, after) {
            return Ok(stored.to_vec());
        }
        let [Ok(stored), Ok(before), Ok(after)] =
            [stored, before, after].map(serde_json::from_slice::<Fields>)
        else {
            return Err(refusal(self.0.first().map_or(&[], Vec::as_slice)));
        };
        let mut restored = after.clone();
        for path in &self.0 {
            let Some((name, value)) = path.first().and_then(|name| stored.get_key_value(name)) else {
                return Err(refusal(path));
            };
            match (before.get(name), after.get(name)) {
                (Some(_), None) => continue,
                (None, None) if path.len() == 1 => {}
                // The code writes this field without reading it.
                (_, Some(_)) if path.len() == 1 => continue,
                (Some(old), Some(new)) if is_same(old.get().as_bytes(), new.get().as_bytes()) => {}
                _ => return Err(refusal(path)),
            }
            restored.insert(name.clone(), value);
        }
        serde_json::to_vec(&restored).map_err(|error| error.to_string())
    }
}

/// Ignores the order of keys, which a `HashMap` changes.
fn is_same(first: &[u8], second: &[u8]) -> bool {
    let parse = |json| serde_json::from_slice::<Value>(json).ok();
    first == second || parse(first).is_some_and(|first| Some(first) == parse(second))
}

fn segments(path: &Path<'_>) -> Vec<String> {
    let (parent, last) = match path {
        Path::Root => return Vec::new(),
        Path::Seq { parent, index } => (parent, Some(index.to_string())),
        Path::Map { parent, key } => (parent, Some(key.clone())),
        Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => {
            (parent, None)
        }
    };
    let mut segments = segments(parent);
    segments.extend(last);
    segments
}
