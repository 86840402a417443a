//! Parses the output of a role probe.

use std::str::FromStr;

use proto::v1::Election;

use super::topology::{Peer, split_address};
use super::truncated;

/// Maximum length of the output that an error quotes.
const QUOTED_BYTES: usize = 100;

/// The values of `RoleStatus.role`.
pub const PRIMARY: &str = "primary";
pub const REPLICA: &str = "replica";
pub const NONE: &str = "none";

/// What a role probe has found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProbeOutput {
    /// Empty if the server refuses connections, and the probe could not find it out.
    pub role: &'static str,
    /// The address that a replica replicates from.
    pub upstream: Option<String>,
    pub position: u64,
    pub linked: bool,
    pub empty: bool,
    pub epoch: u64,
    /// How much of the log a replica has applied.
    pub applied: Option<u64>,
    /// A position that a replica's primary has recently had, or 0.
    pub upstream_position: u64,
    /// Whether a setting takes effect only with a restart.
    pub restart: bool,
    /// Whether the server is alive, but refuses connections.
    pub refusing: bool,
    /// Number of files that the database has yet to put into the spool.
    pub unarchived: u32,
    /// Whether it lacks, or cannot apply, some of what it has received.
    pub broken: bool,
    /// The version of its data's format, or 0.
    pub data_version: u32,
}

/// Parses `key=value` words. A replica of nothing or of `own` has no role.
pub fn parse(output: &[u8], own: &Peer, election: Election) -> Result<ProbeOutput, String> {
    let mut parsed = ProbeOutput {
        linked: true,
        ..ProbeOutput::default()
    };
    for word in String::from_utf8_lossy(output).split_whitespace() {
        let invalid = || format!("unexpected output {:?}", truncated(word, QUOTED_BYTES));
        parsed.set(word).ok_or_else(invalid)?;
    }
    let has_upstream = match parsed.upstream.as_deref() {
        None => election == Election::Self_,
        Some(upstream) => !upstream.is_empty() && !own.has_address(upstream),
    };
    match parsed.role {
        "" if !parsed.refusing => return Err("the output has no `role=`".to_owned()),
        REPLICA if !has_upstream => parsed.role = NONE,
        _ => {}
    }
    Ok(parsed)
}

impl ProbeOutput {
    fn set(&mut self, word: &str) -> Option<()> {
        match word.split_once('=')? {
            // A second role means that the output is not about one instance at one time.
            ("role", value) if self.role.is_empty() => {
                self.role = [PRIMARY, REPLICA, NONE].into_iter().find(|role| *role == value)?;
            }
            // A script prints the colon even if its variables for the host and the port are empty.
            ("upstream", "" | ":") => self.upstream = Some(String::new()),
            ("upstream", value) => self.upstream = Some(split_address(value).map(|_| value.to_owned())?),
            ("position", value) => self.position = u64::from_str(value).ok()?,
            ("linked", value) => self.linked = bool::from_str(value).ok()?,
            ("empty", value) => self.empty = bool::from_str(value).ok()?,
            ("epoch", value) => self.epoch = u64::from_str(value).ok()?,
            ("applied", value) => self.applied = Some(u64::from_str(value).ok()?),
            ("upstream_position", value) => self.upstream_position = u64::from_str(value).ok()?,
            ("restart", value) => self.restart = bool::from_str(value).ok()?,
            ("refusing", value) => self.refusing = bool::from_str(value).ok()?,
            ("unarchived", value) => self.unarchived = u32::from_str(value).ok()?,
            ("broken", value) => self.broken = bool::from_str(value).ok()?,
            ("data_version", value) => self.data_version = u32::from_str(value).ok()?,
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::topology::tests::topology;

    fn role(output: &str, election: Election) -> Result<&'static str, String> {
        parse(output.as_bytes(), &topology(0).instance, election).map(|output| output.role)
    }

    #[test]
    fn all_keys_are_parsed() {
        let output = b"role=replica upstream=a:1\r\nposition=7 linked=false empty=true epoch=3\n\
            applied=5 upstream_position=9 restart=true refusing=true unarchived=2 broken=true data_version=15";
        let expected = ProbeOutput {
            role: REPLICA,
            upstream: Some("a:1".into()),
            position: 7,
            linked: false,
            empty: true,
            epoch: 3,
            applied: Some(5),
            upstream_position: 9,
            restart: true,
            refusing: true,
            unarchived: 2,
            broken: true,
            data_version: 15,
        };
        assert_eq!(parse(output, &Peer::default(), Election::Holdfast), Ok(expected));
    }

    #[test]
    fn replica_of_nothing_or_of_itself_has_no_role() {
        for upstream in ["upstream=", "upstream=:", "upstream=b:5002", ""] {
            assert_eq!(
                role(&format!("role=replica {upstream}"), Election::Holdfast),
                Ok(NONE)
            );
        }
        assert_eq!(
            role("role=replica upstream=b:5001", Election::Holdfast),
            Ok(REPLICA)
        );
        assert_eq!(role("role=replica", Election::Self_), Ok(REPLICA));
    }

    #[test]
    fn garbage_is_rejected() {
        for output in [
            "",
            "position=1",
            "role=master",
            "role=none role=primary",
            "role=none position=-1",
            "role=none position=",
            "role=none linked=yes",
            "role=none colour=red",
            "role=replica upstream=a",
            "ERR role=none",
        ] {
            assert!(role(output, Election::Holdfast).is_err(), "{output:?}");
        }
    }
}
