//! Requests that are past a limit get etcd's errors, and cost little memory.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result};
use bytes::{Buf, BufMut};
use e2e::Cluster;
use etcd_client::proto::PbTxnResponse;
use prost::encoding::{DecodeContext, WireType};
use tonic::client::Grpc;
use tonic::codec::CompressionEncoding;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

const TOO_LARGE: &str = "etcdserver: request is too large";
const TOO_MANY: &str = "etcdserver: too many operations in txn request";
const MAX_GROWTH_KIB: u64 = 64 * 1024;

/// A transaction with this many empty operations, which is never built in memory.
struct EmptyOperations(usize);

impl prost::Message for EmptyOperations {
    fn encode_raw(&self, out: &mut impl BufMut) {
        out.put_slice(&[0x12, 0].repeat(self.0));
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        prost::encoding::skip_field(wire_type, tag, from, context)
    }

    fn encoded_len(&self) -> usize {
        2 * self.0
    }

    fn clear(&mut self) {
        self.0 = 0;
    }
}

fn peak_memory_kib(cluster: &Cluster) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(0)?))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    Ok(line.context("no VmHWM")?.trim_end_matches("kB").trim().parse()?)
}

/// Returns the whole response. The server may close the connection before it has read the request.
fn post(address: &str, body: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    let head = format!(
        "POST /v3/kv/txn HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-length: {}",
        body.len()
    );
    let _ = stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes());
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    Ok(String::from_utf8(response)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_past_a_limit_are_refused_before_they_are_decoded() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let address = &cluster.nodes[0].client;
    assert!(post(address, "{}")?.starts_with("HTTP/1.1 200"));
    let before_kib = peak_memory_kib(&cluster)?;

    let plain = Grpc::new(
        Endpoint::from_shared(format!("http://{address}"))?
            .connect()
            .await?,
    );
    for mut grpc in [plain.clone(), plain.send_compressed(CompressionEncoding::Gzip)] {
        for (path, count, expected) in [
            ("/etcdserverpb.KV/Txn", 7_000_000, TOO_LARGE),
            ("/etcdserverpb.KV/Txn", 1_000_000, TOO_LARGE),
            ("/etcdserverpb.KV/Txn", 750_000, TOO_MANY),
            ("/etcdserverpb.KV/DeleteRange", 1_500_000, TOO_LARGE),
            ("/v3electionpb.Election/Campaign", 1_500_000, TOO_LARGE),
        ] {
            grpc.ready().await?;
            let codec = ProstCodec::<_, PbTxnResponse>::default();
            let request = Request::new(EmptyOperations(count));
            let response = grpc.unary(request, PathAndQuery::from_static(path), codec).await;
            let status = response.err().context("accepted")?;
            assert_eq!(
                (status.code(), status.message()),
                (Code::InvalidArgument, expected),
                "{path}, {count}"
            );
        }
    }
    let operations = r#"{"a":0},"#.repeat(500_000);
    let response = post(address, &format!(r#"{{"success":[{operations}{{}}]}}"#))?;
    assert!(response.contains(TOO_MANY), "{response}");

    let growth_kib = peak_memory_kib(&cluster)?.saturating_sub(before_kib);
    assert!(growth_kib < MAX_GROWTH_KIB, "the refusals took {growth_kib} KiB");
    cluster
        .retrying_client(0)
        .await?
        .put("key", "value", None)
        .await?;
    Ok(())
}
