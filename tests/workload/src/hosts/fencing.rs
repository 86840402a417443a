//! Checks that an agent never lowers the fencing token that it has stored for a service.
//!
//! Newer assignments soon replace stale ones, so accepting those rarely has an effect that another check would see.

use std::path::PathBuf;

use agent::{Config, FencingTokens};

/// Follows the fencing tokens on one host's disk.
pub struct FencingCheck {
    host: String,
    data_dir: PathBuf,
    previous: FencingTokens,
}

impl FencingCheck {
    pub fn new(config: &Config) -> FencingCheck {
        FencingCheck {
            host: config.name.clone(),
            data_dir: config.data_dir.clone(),
            previous: FencingTokens::new(),
        }
    }

    /// Describes each token that is lower than at the previous scan.
    pub fn scan(&mut self) -> Vec<String> {
        let host = &self.host;
        let tokens = match agent::read_fencing_tokens(&self.data_dir) {
            Ok(tokens) => tokens,
            Err(error) => return vec![format!("agent on {host}: {}", holdfast_client::chain(&error))],
        };
        let mut violations = Vec::new();
        for ((cluster, space), token) in tokens {
            if let Some(previous) = self.previous.insert((cluster, space), token)
                && token < previous
            {
                violations.push(format!(
                    "agent on {host} lowered the fencing token of key space {space} from {previous:?} to {token:?}"
                ));
            }
        }
        violations
    }
}
