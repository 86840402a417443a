//! Checks that no data directory is erased without a command that names it.
//!
//! The commands are `volume delete`, `service delete`, and a version with a retention that has since expired.

use checker::history::{KeyedRequest, Operation};

use super::requests::{Request, Response};
use crate::Finding;
use crate::hosts::Directory;

/// The part of a retention that must have passed, in percent. The controllers' clocks may run fast.
const MIN_RETAINED_PERCENT: u64 = 80;

/// Reports each directory whose erasure no earlier request justifies.
pub fn check(
    history: &[Operation<KeyedRequest<Request>, Response>],
    directories: &[Directory],
) -> Vec<Finding> {
    let unjustified = |directory: &Directory| {
        let erased_ns = directory.erased_ns?;
        let mut earlier = history
            .iter()
            .filter(|operation| operation.request.key == directory.service && operation.call_ns <= erased_ns);
        let is_justified = earlier.any(|operation| match &operation.request.request {
            // If the request failed, the final convergence repeats it.
            Request::Delete => true,
            _ if operation.is_failed() => false,
            Request::DeleteVolume(volume) => {
                volume.host == directory.host && volume.directory() == Some(directory.id)
            }
            Request::Apply(version) => version.storage.retain_ms.is_some_and(|retain_ms| {
                directory.used_ns + retain_ms * 1_000_000 * MIN_RETAINED_PERCENT / 100
                    <= erased_ns + directory.gained_ns
            }),
            _ => false,
        });
        let Directory {
            host, service, id, ..
        } = directory;
        let text = format!(
            "{service}: data directory {id} on {host} was erased at {} ms without a command that names it",
            erased_ns / 1_000_000
        );
        (!is_justified).then(|| Finding::new(text))
    };
    directories.iter().filter_map(unjustified).collect()
}

#[cfg(test)]
mod tests {
    use checker::history::Outcome;

    use super::super::requests::{Storage, Version, Volume};
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    /// Whether a request at `second` justifies erasing a directory at second 9, which is 10 for the controllers,
    /// that was used at second 2.
    fn justifies(service: &str, request: Request, second: u64, outcome: Outcome<Response>) -> bool {
        let operation = Operation {
            client: 1,
            node: 1,
            call_ns: second * SECOND_NS,
            return_ns: second * SECOND_NS + 1,
            request: super::super::requests::keyed_request(service, request),
            outcome,
        };
        let directory = Directory {
            host: "a".to_owned(),
            service: "web".to_owned(),
            id: 7,
            used_ns: 2 * SECOND_NS,
            erased_ns: Some(9 * SECOND_NS),
            gained_ns: SECOND_NS,
        };
        check(&[operation], &[directory]).is_empty()
    }

    #[test]
    fn only_a_request_that_names_the_directory_justifies_its_erasure() {
        let done = || Outcome::Ok(Response::Done);
        let delete = |id: &str, host: &str| {
            let id = id.to_owned();
            let host = host.to_owned();
            Request::DeleteVolume(Volume { id, host })
        };
        let retain = |retain_ms| {
            let storage = Storage {
                stateful: false,
                retain_ms,
            };
            Request::Apply(Version::good(1, storage))
        };
        assert!(justifies("web", Request::Delete, 5, done()));
        assert!(!justifies("web", Request::Delete, 11, done()));
        assert!(!justifies("other", Request::Delete, 5, done()));
        assert!(!justifies("web", Request::Scale(1), 5, done()));
        assert!(justifies(
            "web",
            delete("1-7", "a"),
            5,
            Outcome::Unknown(String::new())
        ));
        assert!(!justifies(
            "web",
            delete("1-7", "a"),
            5,
            Outcome::Failed(String::new())
        ));
        assert!(!justifies("web", delete("1-8", "a"), 5, done()));
        assert!(!justifies("web", delete("2-7", "b"), 5, done()));
        assert!(justifies("web", retain(Some(10_000)), 1, done()));
        assert!(!justifies("web", retain(Some(20_000)), 1, done()));
        assert!(!justifies("web", retain(None), 1, done()));
    }
}
