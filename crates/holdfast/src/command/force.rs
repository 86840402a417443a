//! The `--force` flag, which accepts the hazards that a refusal names and no others.
//!
//! A request is first sent without it. A refusal names its hazards and their token. If the flag covers that token, the request
//! is sent again with it, and the cluster refuses again if the hazards have changed in between.

use holdfast_client::{Client, Error, metadata};

use super::Session;

/// The value of the flag without a token.
const ANY: &str = "any";

/// The `--force` flag.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Force {
    /// Accept the risks to data that a refusal has named with this token; without one, those that apply now, which are printed
    #[arg(
        long,
        value_name = "TOKEN",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = ANY,
        value_parser = parse_token
    )]
    force: Vec<String>,
}

fn parse_token(text: &str) -> Result<String, &'static str> {
    if text == ANY || metadata::parse_force_token(text).is_some() {
        Ok(text.to_ascii_lowercase())
    } else {
        Err("expected the eight hexadecimal digits from a refusal")
    }
}

impl Force {
    /// Whether it was given without a token.
    pub fn is_unconditional(&self) -> bool {
        self.force.iter().any(|value| value == ANY)
    }

    /// Sends a request that may endanger data.
    pub async fn call<T>(
        &self,
        session: &Session,
        send: impl AsyncFn(&Client) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let refusal = match session.call(send(&session.cluster)).await {
            Err(error) => error,
            accepted => return accepted,
        };
        let Some((hazards, token)) = refusal.hazards() else {
            return Err(refusal);
        };
        let cluster = match token {
            Some(token) if self.is_unconditional() || self.force.iter().any(|given| given == token) => {
                session.cluster.accepting(token)
            }
            None if self.is_unconditional() => session.cluster.forced(),
            _ => return Err(refusal),
        };
        eprintln!("warning: --force accepts that {hazards}");
        session.call(send(&cluster)).await
    }
}
