//! Differential tests: a real etcd and Holdfast get the same requests and must return the same responses and
//! errors.
//!
//! Both start empty, so revisions are compared directly. The cluster id, member id and term in headers are
//! ignored. Debian ships etcd 3.4 and Holdfast follows 3.5; where they are known to differ,
//! [`Servers::expect_holdfast`] states the expected response.

mod auth;
mod locks;
mod members;
mod requests;
mod steps;
mod watches;

use std::fmt::Debug;

use anyhow::{Context, Result, bail, ensure};
use e2e::etcd::Etcd;
use e2e::raw::RawClient;
use e2e::{Cluster, native, until_conclusive};
use etcd_client::GetOptions;
use tonic::codec::Codec;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

/// An etcd server, a three-node Holdfast cluster, and the mismatches found so far.
struct Servers {
    cluster: Cluster,
    etcd: Etcd,
    request_count: usize,
    mismatches: Vec<String>,
}

impl Servers {
    /// Runs a comparison on new servers. A write that an election has failed cannot be repeated, because the revisions
    /// would differ if it was applied, so the comparison then starts again. A mismatch is never excused.
    async fn run(comparison: impl AsyncFn(&mut Servers) -> Result<()>) -> Result<()> {
        until_conclusive("the comparison runs without an election", async || {
            let mut servers = Servers::start().await?;
            let api = native::client(&servers.cluster)?;
            let outcome = native::unless_leaders_change(&api, comparison(&mut servers)).await?;
            servers.finish().await?;
            Ok(outcome)
        })
        .await
    }

    async fn start() -> Result<Servers> {
        Ok(Servers {
            cluster: Cluster::start(3, 2).await?,
            etcd: Etcd::start().await?,
            request_count: 0,
            mismatches: Vec::new(),
        })
    }

    /// The next Holdfast endpoint, round robin, since any node serves any request.
    fn next_endpoint(&mut self) -> &str {
        self.request_count += 1;
        &self.cluster.nodes[self.request_count % 3].client
    }

    /// Waits until every node has applied all writes so far. etcd is a single member here, so its responses
    /// are always current, even to requests that a lagging node may serve from its own state.
    async fn catch_up(&self) -> Result<()> {
        for position in 0..self.cluster.nodes.len() {
            // Unlike a read of one key, a linearizable scan never falls back to the leader.
            let scan = GetOptions::new().with_all_keys().with_count_only();
            self.cluster.client(position).await?.get("", Some(scan)).await?;
        }
        Ok(())
    }

    fn compare(&mut self, what: &str, expected: &str, got: &str) {
        if expected != got {
            let text = format!("{what}\n  etcd:     {expected}\n  holdfast: {got}");
            self.mismatches.push(text);
        }
    }

    /// Sends one request to both and compares the responses.
    async fn compare_call<Q, A>(&mut self, what: &str, path: &'static str, message: Q) -> Result<()>
    where
        ProstCodec<Q, A>: Codec<Encode = Q, Decode = A> + Default,
        Q: Clone + Send + Sync + 'static,
        A: Debug + Send + Sync + 'static,
    {
        let mut etcd = RawClient::connect(&self.etcd.endpoint).await?;
        let expected = format_response(etcd.call::<Q, A>(path, message.clone()).await)
            .with_context(|| what.to_owned())?;
        let mut ours = RawClient::connect(self.next_endpoint()).await?;
        let got = format_response(ours.call::<Q, A>(path, message).await).with_context(|| what.to_owned())?;
        self.compare(what, &expected, &got);
        Ok(())
    }

    /// Sends one request to Holdfast only, where this version of etcd is known to respond differently.
    async fn expect_holdfast<Q, A>(&mut self, path: &'static str, message: Q, expected: &str) -> Result<()>
    where
        ProstCodec<Q, A>: Codec<Encode = Q, Decode = A> + Default,
        Q: Send + Sync + 'static,
        A: Debug + Send + Sync + 'static,
    {
        let mut ours = RawClient::connect(self.next_endpoint()).await?;
        let got = format_response(ours.call::<Q, A>(path, message).await)?;
        self.compare(path, expected, &got);
        Ok(())
    }

    async fn finish(self) -> Result<()> {
        ensure!(
            self.mismatches.is_empty(),
            "{} responses differ:\n{}",
            self.mismatches.len(),
            self.mismatches.join("\n")
        );
        self.cluster
            .assert_replicas_equal()
            .await
            .context("after the comparison")
    }
}

/// Formats a response for comparison, without the header's cluster id, member id and term.
fn format_response<A: Debug>(response: Result<A, Status>) -> Result<String> {
    match response {
        Ok(response) => Ok(mask_header(format!("{response:?}"))),
        Err(status) => format_error(&status),
    }
}

/// Formats a server's error for comparison. Fails on a transient or client-side error, which could be equal
/// on both sides without proving anything.
fn format_error(status: &Status) -> Result<String> {
    let transient = matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled
    );
    if transient || std::error::Error::source(status).is_some() {
        bail!("transient or client-side error: {status:?}");
    }
    Ok(format!("{:?}: {}", status.code(), status.message()))
}

/// Masks the header fields that are specific to each server.
fn mask_header(mut text: String) -> String {
    for label in ["cluster_id: ", "member_id: ", "raft_term: "] {
        let mut from = 0;
        while let Some(at) = text[from..].find(label) {
            let start = from + at + label.len();
            let digits = text[start..].bytes().take_while(u8::is_ascii_digit).count();
            text.replace_range(start..start + digits, "_");
            from = start;
        }
    }
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_match_etcd() -> Result<()> {
    Servers::run(async |servers| steps::compare(servers).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_case_requests_match_etcd() -> Result<()> {
    Servers::run(async |servers| {
        requests::ranges(servers).await?;
        requests::transactions(servers).await?;
        requests::leases(servers).await?;
        requests::compactions(servers).await?;
        requests::malformed_requests(servers).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_streams_match_etcd() -> Result<()> {
    Servers::run(async |servers| watches::compare(servers).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_elections_match_etcd() -> Result<()> {
    Servers::run(async |servers| {
        locks::locks(servers).await?;
        locks::elections(servers).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_and_maintenance_match_etcd() -> Result<()> {
    Servers::run(async |servers| members::compare(servers).await).await
}
