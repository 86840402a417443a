//! List-append checker for transactions, in the style of Elle.
//!
//! Each read of a list reveals the order of the appends to it, and therefore the dependencies between
//! transactions. A dependency cycle is an anomaly. The `adya` crate searches for cycles under strict
//! serializability, which Holdfast guarantees within one key space.
//!
//! `adya` assumes that every element read was appended by some transaction, and that one transaction's
//! appends to a list stay contiguous and in order. This module checks both assumptions. `adya` also reports a
//! history without any dependencies as inconclusive; every order of such a history is valid, so it passes
//! here.
//!
//! `tests/it/appends.rs` compares this checker with a brute-force search.

use std::collections::BTreeMap;

use adya::{History, Opts, Valid, Workload};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Verdict;
use crate::history::{MalformedHistory, Operation, Outcome, check_well_formed};

/// One step of a transaction, serialized as in Elle: `["r", key, seen]` or `["append", key, value]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Value", try_from = "(String, String, Value)")]
pub enum Step {
    /// Reads a list.
    Read {
        key: String,
        /// The elements read; `None` in a request.
        observed: Option<Vec<u64>>,
    },
    /// Appends to a list. Each value is appended to a key at most once.
    Append { key: String, value: u64 },
}

impl From<Step> for Value {
    fn from(step: Step) -> Value {
        match step {
            Step::Read { key, observed } => json!(["r", key, observed]),
            Step::Append { key, value } => json!(["append", key, value]),
        }
    }
}

impl TryFrom<(String, String, Value)> for Step {
    type Error = serde_json::Error;

    fn try_from((name, key, value): (String, String, Value)) -> Result<Step, serde_json::Error> {
        match name.as_str() {
            "r" => Ok(Step::Read {
                key,
                observed: serde_json::from_value(value)?,
            }),
            "append" => Ok(Step::Append {
                key,
                value: serde_json::from_value(value)?,
            }),
            _ => Err(serde::de::Error::custom(format!(
                "unknown transaction step {name:?}"
            ))),
        }
    }
}

/// A set of transactions whose observed results violate strict serializability.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Anomaly {
    /// The name of the anomaly in the literature: G0, G1c, G-single, G2 and so on.
    pub kind: String,
    /// History indexes of the transactions involved.
    pub operations: Vec<usize>,
    /// Explains the dependencies between them.
    pub text: String,
}

/// A transaction. The response repeats the requested steps with the read results filled in.
pub type Transaction = Operation<Vec<Step>, Vec<Step>>;

/// The anomaly type that `adya` reports when no transaction depends on another.
const EMPTY_GRAPH: &str = "empty-transaction-graph";

/// Checks a history of transactions on one key space.
pub fn check(history: &[Transaction]) -> Verdict<Vec<Anomaly>> {
    let well_formed = check_well_formed(history).and_then(|()| check_responses(history));
    let writers = match well_formed.and_then(|()| Writers::from_history(history)) {
        Ok(writers) => writers,
        Err(malformed) => return malformed.into(),
    };
    let mut anomalies = writers.find_anomalies(history);
    let (text, operations) = encode_for_adya(history);
    let parsed = match History::from_json(&text) {
        Ok(parsed) => parsed,
        Err(error) => return Verdict::Unknown(error.to_string()),
    };
    let options = Opts {
        models: vec!["strict-serializable".into()],
        ..Opts::default()
    };
    let report = adya::check(&parsed, Workload::ListAppend, &options);
    if report.valid == Valid::False {
        let found = report.anomalies.into_values().flatten();
        anomalies.extend(found.map(|anomaly| Anomaly {
            kind: anomaly.kind,
            operations: operations_of_lines(&anomaly.ops, &operations),
            text: anomaly.explanation,
        }));
    }
    if !anomalies.is_empty() {
        return Verdict::Violated(anomalies);
    }
    match report.anomaly_types.as_slice() {
        [] => Verdict::Valid,
        [only] if only == EMPTY_GRAPH => Verdict::Valid,
        types => Verdict::Unknown(types.join(", ")),
    }
}

/// Checks that the steps of each response match those of its request.
fn check_responses(history: &[Transaction]) -> Result<(), MalformedHistory> {
    let fits = |(requested, returned): (&Step, &Step)| match (requested, returned) {
        (
            Step::Read { key, .. },
            Step::Read {
                key: response_key,
                observed,
            },
        ) => key == response_key && observed.is_some(),
        (requested, returned) => requested == returned,
    };
    for (index, operation) in history.iter().enumerate() {
        let Some(response) = operation.response() else {
            continue;
        };
        if operation.request.len() != response.len() || !operation.request.iter().zip(response).all(fits) {
            let text = "response does not match the request".into();
            return Err(MalformedHistory { index, text });
        }
    }
    Ok(())
}

/// Index of which transaction appended which elements.
struct Writers<'h> {
    /// The elements appended, in order, by list and transaction.
    appended: BTreeMap<(&'h str, usize), Vec<u64>>,
    /// The appending transaction, by list and element.
    writer: BTreeMap<(&'h str, u64), usize>,
}

impl<'h> Writers<'h> {
    fn from_history(history: &'h [Transaction]) -> Result<Self, MalformedHistory> {
        let mut appended = BTreeMap::new();
        let mut writer = BTreeMap::new();
        for (index, operation) in history.iter().enumerate() {
            for step in &operation.request {
                let Step::Append { key, value } = step else {
                    continue;
                };
                if writer.insert((key.as_str(), *value), index).is_some() {
                    let text = format!("{value} is appended to {key} twice");
                    return Err(MalformedHistory { index, text });
                }
                let list_appends: &mut Vec<u64> = appended.entry((key.as_str(), index)).or_default();
                list_appends.push(*value);
            }
        }
        Ok(Writers { appended, writer })
    }

    /// Finds unwritten elements and torn appends, which `adya` does not check. It does check that a
    /// transaction reads its own appends.
    fn find_anomalies(&self, history: &[Transaction]) -> Vec<Anomaly> {
        let mut anomalies = Vec::new();
        for (reader, operation) in history.iter().enumerate() {
            for step in operation.response().into_iter().flatten() {
                let Step::Read {
                    key,
                    observed: Some(observed),
                } = step
                else {
                    continue;
                };
                anomalies.extend(self.check_read(reader, key, observed));
            }
        }
        anomalies
    }

    fn check_read(&self, reader: usize, key: &str, observed: &[u64]) -> Option<Anomaly> {
        let mut left = observed;
        while let Some(first) = left.first() {
            let Some(writer) = self.writer.get(&(key, *first)).copied() else {
                return Some(Anomaly {
                    kind: "unwritten".into(),
                    operations: vec![reader],
                    text: format!("{first} was read from {key} but never appended"),
                });
            };
            let batch = self.appended[&(key, writer)].as_slice();
            left = if writer == reader {
                &left[1..]
            } else if let Some(after) = left.strip_prefix(batch) {
                after
            } else {
                return Some(Anomaly {
                    kind: "torn".into(),
                    operations: vec![reader, writer],
                    text: format!("{batch:?} were appended to {key} atomically, but a read got {observed:?}"),
                });
            };
        }
        None
    }
}

/// Maps `adya` line numbers to sorted, deduplicated history indexes.
fn operations_of_lines(lines: &[u64], operations: &[usize]) -> Vec<usize> {
    let at = |line: &u64| operations.get(usize::try_from(*line).ok()?).copied();
    let mut involved: Vec<usize> = lines.iter().filter_map(at).collect();
    involved.sort_unstable();
    involved.dedup();
    involved
}

/// Encodes the history for `adya`, one line per call and per return, and returns each line's history index.
/// Every operation gets its own process id: a client may send a request at the instant it receives a
/// response, and events with equal timestamps must count as concurrent.
fn encode_for_adya(history: &[Transaction]) -> (String, Vec<usize>) {
    let mut lines = Vec::with_capacity(2 * history.len());
    for (index, operation) in history.iter().enumerate() {
        let line =
            |kind: &str, steps: &[Step]| json!({"type": kind, "process": index, "value": steps}).to_string();
        let returned = match &operation.outcome {
            Outcome::Ok(observed) => line("ok", observed),
            Outcome::Failed(_) => line("fail", &operation.request),
            Outcome::Unknown(_) => line("info", &operation.request),
        };
        lines.push((operation.call_ns, 0, index, line("invoke", &operation.request)));
        lines.push((operation.return_ns, 1, index, returned));
    }
    lines.sort();
    let operations = lines.iter().map(|(_, _, index, _)| *index).collect();
    let texts: Vec<String> = lines.into_iter().map(|(_, _, _, text)| text).collect();
    (texts.join("\n"), operations)
}

#[cfg(test)]
mod tests;
