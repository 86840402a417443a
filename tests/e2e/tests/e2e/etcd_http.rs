//! HTTP on the client port: etcd's JSON gateway, health checks and metrics.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use e2e::etcd::Etcd;
use e2e::{Cluster, http, until};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Requests whose responses must equal etcd's, in order. Keys are base64: `YQ==` is `a` and `eg==` is `z`.
const SCRIPT: &str = r#"
/v3/kv/put {"key":"YQ==","value":"Yg=="}
/v3/kv/put {"key":"YQ==","value":"/+8=","prev_kv":true}
/v3beta/kv/range {"key":"YQ==","unknown":{"a":[1]}}
/v3/kv/range {"key":"YQ==","rangeEnd":"eg==","limit":1,"sort_order":"DESCEND","sort_target":3,"revision":null}
/v3/kv/range {"key":"YQ==","revision":"99"}
/v3/kv/range
/v3/kv/txn {"compare":[{"key":"YQ==","target":"CREATE","create_revision":0}],"failure":[{"request_range":{"key":"YQ=="}}]}
/v3/kv/deleterange {"key":"YQ==","prev_kv":true}
/v3/kv/compaction {"revision":2}
/v3/lease/grant {"TTL":600,"ID":"9223372036854775807"}
/v3/lease/grant {"TTL":"600","ID":5}
/v3/lease/grant {"TTL":600,"ID":5}
/v3/lease/keepalive {"ID":5} {"ID":6}
/v3/kv/lease/revoke {"ID":"9223372036854775807"}
/v3/lease/revoke {"ID":6}
/v3/lease/timetolive {"ID":6}
/v3/lease/leases {}
/v3/lock/lock {"name":"YQ==","lease":5}
/v3/lock/unlock {"key":"YS81"}
/v3/election/leader {"name":"eg=="}
/v3/election/campaign {"name":"eg==","lease":5,"value":"Yg=="}
/v3/election/leader {"name":"eg=="}
/v3/auth/authenticate {"name":"root","password":"secret"}
/v3/auth/user/list {}
/v3/auth/role/get {"role":"a"}
/v3/unknown {}
"#;

/// Requests to send while each kind of alarm is raised, and again after it is disarmed.
const UNDER_ALARM: &str = r#"
/v3/maintenance/alarm {"memberID":9}
/v3/kv/put {"key":"YQ=="}
/v3/kv/range {"key":"YQ=="}
/v3/kv/deleterange {"key":"Yg=="}
/v3/kv/txn {"success":[{"request_delete_range":{"key":"Yg=="}}]}
/v3/kv/txn {"failure":[{"request_put":{"key":"Yg=="}}]}
/v3/kv/compaction {"revision":99}
/v3/lease/grant {"TTL":600,"ID":5}
/v3/lease/keepalive {"ID":5}
/v3/lease/revoke {"ID":6}
"#;

async fn send(address: &str, path: &str, body: &str, headers: &[(&str, &str)]) -> Result<Response<Incoming>> {
    let request = Request::post(format!("http://{address}{path}"));
    let request = headers
        .iter()
        .fold(request, |request, (name, value)| request.header(*name, *value));
    let client = Client::builder(TokioExecutor::new()).build_http();
    let response = client.request(request.body(Full::new(Bytes::from(body.to_owned())))?);
    Ok(tokio::time::timeout(TIMEOUT, response).await??)
}

/// Returns the status and the body's lines.
async fn post(address: &str, path: &str, body: &str, headers: &[(&str, &str)]) -> Result<(u16, Vec<Value>)> {
    let (head, body) = send(address, path, body, headers).await?.into_parts();
    let text = String::from_utf8(
        tokio::time::timeout(TIMEOUT, body.collect())
            .await??
            .to_bytes()
            .into(),
    )?;
    Ok((head.status.as_u16(), text.lines().map(parse).collect()))
}

/// Parses a line, without the header fields that are specific to a server.
fn parse(line: &str) -> Value {
    fn strip(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(strip),
            Value::Object(fields) => {
                fields.retain(|name, _| !["cluster_id", "member_id", "raft_term"].contains(&name.as_str()));
                fields.values_mut().for_each(strip);
            }
            _ => {}
        }
    }
    let mut value = serde_json::from_str(line).unwrap_or_else(|_| json!(line));
    strip(&mut value);
    value
}

/// Reads the next line of a stream whose server sends one at a time. Returns `None` at the end.
async fn next_line(body: &mut Incoming) -> Result<Option<Value>> {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        let Some(frame) = tokio::time::timeout(TIMEOUT, body.frame()).await? else {
            return Ok(None);
        };
        line.extend(frame?.into_data().unwrap_or_default());
    }
    Ok(Some(parse(&String::from_utf8(line)?)))
}

async fn compare(servers: [&str; 2], script: &str) -> Result<()> {
    for line in script.trim().lines() {
        let (path, body) = line.split_once(' ').unwrap_or((line, ""));
        let mut responses = Vec::new();
        for server in servers {
            let (status, mut lines) = post(server, path, body, &[]).await?;
            if path.ends_with("/alarm") {
                // etcd 3.4 sends no header.
                lines = lines.iter().map(|line| line["alarms"].clone()).collect();
            }
            // Debian builds etcd with an older gateway library, which maps FAILED_PRECONDITION to 412.
            let is_debian = server == servers[1] && status == 412;
            responses.push((if is_debian { 400 } else { status }, lines));
        }
        assert_eq!(responses[0], responses[1], "Holdfast and etcd differ on {line}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_and_alarms_match_etcd() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let etcd = Etcd::start().await?;
    let servers = [&*cluster.nodes[0].client, &*etcd.endpoint];
    compare(servers, SCRIPT).await?;
    for kind in ["NOSPACE", "CORRUPT"] {
        for action in ["ACTIVATE", "DEACTIVATE"] {
            let change =
                format!(r#"/v3/maintenance/alarm {{"action":"{action}","memberID":7,"alarm":"{kind}"}}"#);
            compare(servers, &format!("{change}\n{change}{UNDER_ALARM}")).await?;
            for path in ["/health", "/health?exclude=NOSPACE"] {
                let [ours, theirs] = servers.map(|server| http::get(server, path));
                let health = |(status, body): (u16, String)| (status, parse(&body)["health"].clone());
                assert_eq!(health(ours?), health(theirs?), "{path} after {change}");
            }
        }
    }
    let mut streams = Vec::new();
    for server in servers {
        let create = r#"{"create_request":{"key":"dw==","prev_kv":true}}"#;
        let mut body = send(server, "/v3/watch", create, &[]).await?.into_body();
        let mut lines = vec![next_line(&mut body).await?];
        for change in ["/v3/kv/put", "/v3/kv/deleterange"] {
            post(server, change, r#"{"key":"dw==","value":"Yg=="}"#, &[]).await?;
            lines.push(next_line(&mut body).await?);
        }
        streams.push(lines);
    }
    assert_eq!(streams[0], streams[1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_passes_the_middleware_and_rejects_bad_input() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await?;
    let node = &cluster.nodes[0].client.clone();
    cluster.holdfast(0, &["namespaces", "create", "team"])?;
    let (_, empty) = post(node, "/v3/maintenance/status", "{}", &[]).await?;
    assert_eq!(empty[0]["dbSize"], "1");
    let large = json!({"key": "YQ==", "value": "QUJD".repeat(400_000)});
    let headers = [
        ("grpc-metadata-holdfast-namespace", "team"),
        ("x-request-id", "r1"),
    ];
    let put = send(node, "/v3/kv/put", &large.to_string(), &headers).await?;
    assert_eq!(put.headers()["grpc-metadata-holdfast-request-id"], "r1");
    for (namespace, expected) in [("team", &large["value"]), ("default", &Value::Null)] {
        let found = post(
            node,
            "/v3/kv/range",
            r#"{"key":"YQ=="}"#,
            &[("holdfast-namespace", namespace)],
        )
        .await?;
        assert!(
            found.0 == 200 && found.1[0]["kvs"][0]["value"] == *expected,
            "{namespace}"
        );
    }
    let auth = json!({"header": {"revision": "1"}, "authRevision": "1"});
    assert_eq!(post(node, "/v3/auth/status", "{}", &[]).await?, (200, vec![auth]));
    let nested = |depth| {
        format!(
            "{}{{}}{}",
            r#"{"success":[{"request_txn":"#.repeat(depth),
            "}]}".repeat(depth)
        )
    };
    let deep = nested(21);
    let too_deep = nested(22);
    for (path, body, header, status, text) in [
        (
            "/v3/kv/txn",
            "{}",
            ("holdfast-cluster", "1"),
            400,
            "this is cluster",
        ),
        (
            "/v3/kv/txn",
            "{}",
            ("origin", "http://page.test"),
            403,
            "web pages",
        ),
        (
            "/v3/watch",
            "{}",
            ("holdfast-namespace", "none"),
            404,
            "grpc_code",
        ),
        (
            "/v3/watch",
            "{}",
            ("holdfast-namespace", "none"),
            404,
            r#""code":5"#,
        ),
        ("/v3/watch", "x", ("a", "b"), 400, "JSON object"),
        ("/v3/kv/put", r#"{"key":"!"}"#, ("a", "b"), 400, "base64"),
        (
            "/v3/kv/txn",
            r#"{"compare":[{"target":"MODD"}]}"#,
            ("a", "b"),
            400,
            "MODD",
        ),
        ("/v3/kv/txn", &deep, ("a", "b"), 400, "error"),
        ("/v3/kv/txn", &too_deep, ("a", "b"), 400, "levels deep"),
        (
            "/v3/maintenance/alarm",
            r#"{"action":5}"#,
            ("a", "b"),
            400,
            "action 5",
        ),
        (
            "/v3/lease/keepalive",
            r#"{"ID":1}{"ID":"x"}"#,
            ("a", "b"),
            200,
            "grpc_code",
        ),
    ] {
        let response = post(node, path, body, &[header]).await?;
        assert!(
            response.0 == status && json!(response.1).to_string().contains(text),
            "{body}: {response:?}"
        );
    }
    let create = r#"{"create_request":{"key":"YQ=="}}"#;
    let mut watch = send(node, "/v3/watch", create, &[]).await?.into_body();
    assert_eq!(
        next_line(&mut watch).await?.context("not created")?["result"]["created"],
        true
    );
    drop(watch);
    until("the abandoned watch is closed", TIMEOUT, || async {
        Ok((metric(node, "etcd_debugging_mvcc_watcher_total")? == 0.0).then_some(()))
    })
    .await?;
    let _open = send(node, "/v3/watch", create, &[]).await?;
    cluster.stop(0).await
}

/// Returns the value of the series that starts with `series`.
pub fn metric(address: &str, series: &str) -> Result<f64> {
    let (_, text) = http::get(address, "/metrics")?;
    let line = text.lines().find(|line| line.starts_with(series));
    let value = line.and_then(|line| line.rsplit(' ').next());
    Ok(value.with_context(|| format!("no series {series}"))?.parse()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn health_and_metrics_follow_the_cluster() -> Result<()> {
    let mut cluster = Cluster::start_with(&["limits.request_timeout_ms=1000"], Vec::new(), 1).await?;
    let node = &cluster.nodes[0].client.clone();
    let version = r#"{"etcdserver":"3.6.11","etcdcluster":"3.6.0","storage":"3.6.0"}"#;
    assert_eq!(http::get(node, "/version")?, (200, version.to_owned()));
    until("the node is healthy and has a key", TIMEOUT, || async {
        for path in [
            "/health",
            "/livez",
            "/readyz",
            "/readyz/linearizable_read",
            "/readyz/non_learner",
        ] {
            ensure!(http::get(node, path)?.0 == 200, "{path}");
        }
        ensure!(post(node, "/v3/kv/put", r#"{"key":"YQ=="}"#, &[]).await?.0 == 200);
        Ok((metric(node, "etcd_server_has_leader")? == 1.0).then_some(()))
    })
    .await?;
    let status = &post(node, "/v3/maintenance/status", "{}", &[]).await?.1[0];
    assert_eq!(status["version"], "3.6.11");
    assert_eq!(status["storageVersion"], "3.6.0");
    assert_eq!(status["downgradeInfo"], json!({}));
    post(node, "/v3/kv/range", "{}", &[]).await?;
    let failed_range = r#"grpc_server_handled_total{grpc_code="InvalidArgument",grpc_method="Range""#;
    for series in [
        "etcd_debugging_mvcc_keys_total",
        r#"etcd_server_id{server_id="1"}"#,
        failed_range,
    ] {
        assert_eq!(metric(&cluster.nodes[0].http, series)?, 1.0, "{series}");
    }
    for series in [
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_server_leader_changes_seen_total",
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_network_client_grpc_received_bytes_total",
        "process_cpu_seconds_total",
        "process_start_time_seconds",
        "process_open_fds",
    ] {
        assert!(metric(node, series)? > 0.0, "{series}");
    }
    cluster.kill(1)?;
    cluster.kill(2)?;
    assert_eq!(http::get(node, "/health")?.0, 503);
    let (status, report) = http::get(node, "/readyz")?;
    assert!(
        status == 503 && report.contains("[-]linearizable_read failed"),
        "{report}"
    );
    for path in [
        "/livez",
        "/health?serializable=true",
        "/readyz?exclude=linearizable_read",
    ] {
        assert_eq!(http::get(node, path)?.0, 200, "{path}");
    }
    Ok(())
}
