//! The web console over plain HTTP: its defences, logins, live updates, and the figures of its cluster pages. What
//! needs a real browser is tested with Chromium.

mod browser;
mod moves;

use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cli::Cli;
use e2e::daemon::Daemon;
use e2e::{Cluster, native, secure, until};
use holdfast_client::v1;
use holdfast_client::v1::statistics_client::StatisticsClient;
use tokio::time::Instant;

use self::browser::{Browser, Response, between};

const TIMEOUT: Duration = Duration::from_secs(60);
const TAKE_SNAPSHOT: &str = "/console/snapshots/create";
const SECTIONS: [&str; 9] = [
    "",
    "/cluster",
    "/snapshots",
    "/services",
    "/changes",
    "/hosts",
    "/entities",
    "/keys",
    "/audit",
];
/// The planted key, value, environment variable and log line.
const PLANTED: [&str; 4] = [
    "planted-key",
    "planted-value",
    "planted-environment",
    "planted-log",
];
/// Its instance logs a line and exits, so that its status and events quote the line too. The command does not.
const SERVICE: &str = r#"
name = "web"
instances = 1
command = 'printf "planted-%s\n" log; exit 1'
environment = { GREETING = "planted-environment" }
readiness = { exec = "false" }
"#;

/// Starts one controller with the default settings, and one more for each `KEY=VALUE`.
async fn start(settings: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::start(1, 1).await?;
    for setting in settings {
        let position = cluster.allocate_node();
        cluster.nodes[position]
            .extra_args
            .extend(["--set", setting].map(str::to_owned));
        cluster.start_node(position)?;
        cluster.wait_admitted(position + 1).await?;
    }
    cluster.wait_ready(settings.len() + 1).await?;
    Ok(cluster)
}

async fn snapshot_jobs(cluster: &Cluster) -> Result<usize> {
    Ok(native::client(cluster)?.snapshot_jobs(false).await?.len())
}

/// Waits until a page loads and has each of `parts`.
async fn wait_for_page(browser: &Browser, path: &str, parts: &[&str]) -> Result<String> {
    let what = format!("{path} shows {parts:?}");
    until(&what, TIMEOUT, || async {
        browser.get(path)?.check(200, parts).map(Some)
    })
    .await
}

/// Opens a stream and waits for its first event.
fn open_stream(browser: &Browser, path: &str) -> Result<Response> {
    let mut stream = browser.stream(path)?;
    anyhow::ensure!(stream.status == 200, "status {}", stream.status);
    let event = stream.event()?.context("the stream is empty")?;
    assert!(
        event["content"].is_string() && event["reload"] == false,
        "{event}"
    );
    Ok(stream)
}

/// Checks that a stream tells the browser to reload and then ends.
fn assert_stream_ends(mut stream: Response) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while stream.event()?.context("the stream ended without a reload")?["reload"] == false {
        assert!(Instant::now() < deadline, "the stream continues");
    }
    assert_eq!(stream.event()?, None);
    Ok(())
}

#[tokio::test]
async fn only_known_hosts_are_served_and_always_with_security_headers() -> Result<()> {
    let cluster = start(&[r#"console.hosts=["proxy.example"]"#, "console.enabled=false"]).await?;
    let mut browser = Browser::new(&cluster, 1);
    let paths = [
        ("/console", 200),
        ("/console/assets/console.js", 200),
        ("/console/missing", 404),
        ("/", 307),
    ];
    for (host, is_known) in [
        ("localhost:1", true),
        ("proxy.example", true),
        ("other.example", false),
    ] {
        host.clone_into(&mut browser.host);
        for (path, status) in paths {
            let response = browser.get(path)?;
            assert_eq!(
                response.status,
                if is_known { status } else { 421 },
                "{host}{path}"
            );
            let policy = response.header("content-security-policy");
            for directive in [
                "default-src 'none'",
                "script-src 'self';",
                "frame-ancestors 'none'",
            ] {
                assert!(
                    policy.contains(directive) && !policy.contains("unsafe"),
                    "{path}: {policy}"
                );
            }
            assert_eq!(response.header("x-content-type-options"), "nosniff");
            assert_eq!(response.header("x-frame-options"), "DENY");
            assert_eq!(response.header("cache-control"), "no-store");
        }
    }
    assert_eq!(browser.stream("/console")?.status, 421);
    // Probes and scrapers use any name.
    assert_eq!(browser.get("/metrics")?.status, 200);

    let disabled = Browser::new(&cluster, 2);
    for (path, _) in paths {
        assert_eq!(disabled.get(path)?.status, 404, "{path}");
    }
    assert_eq!(disabled.get("/metrics")?.status, 200);
    Ok(())
}

#[tokio::test]
async fn an_action_needs_the_setting_the_form_token_and_the_same_origin() -> Result<()> {
    let cluster = start(&["console.allow_actions=true"]).await?;
    let read_only = Browser::new(&cluster, 0);
    read_only.submit(TAKE_SNAPSHOT, "")?.check(403, &["read-only"])?;
    let page = read_only.get("/console/snapshots")?.check(200, &[])?;
    assert!(!page.contains(TAKE_SNAPSHOT), "{page}");

    let browser = Browser::new(&cluster, 1);
    browser
        .get(TAKE_SNAPSHOT)?
        .check(200, &["holdfast snapshot create"])?;
    let token = browser.form_token()?;
    let foreign_token = read_only.form_token()?;
    let other_port = format!("Origin: http://{}\r\n", read_only.host);
    for (headers, form) in [
        ("", ""),
        ("", "form_token="),
        ("", foreign_token.as_str()),
        ("Origin: http://other.example\r\n", token.as_str()),
        ("Origin: null\r\n", token.as_str()),
        (other_port.as_str(), token.as_str()),
        ("Sec-Fetch-Site: same-site\r\n", token.as_str()),
    ] {
        assert_eq!(
            browser.post(TAKE_SNAPSHOT, headers, form)?.status,
            403,
            "{headers} {form}"
        );
    }
    browser
        .get(&format!("{TAKE_SNAPSHOT}?{token}"))?
        .check(200, &[])?;
    assert_eq!(snapshot_jobs(&cluster).await?, 0);

    assert_eq!(browser.submit(TAKE_SNAPSHOT, "")?.status, 303);
    assert_eq!(snapshot_jobs(&cluster).await?, 1);
    Ok(())
}

#[tokio::test]
async fn without_authorization_no_page_shows_data_unless_configured() -> Result<()> {
    let cluster = start(&["console.show_data=true"]).await?;
    let _agent = Daemon::agent(&cluster, "host-1", "a")?;
    cluster
        .retrying_client(0)
        .await?
        .put(PLANTED[0], PLANTED[1], None)
        .await?;
    let cli = Cli::new(&cluster.nodes[0].client)?;
    cli.write("web.toml", SERVICE)?;
    cli.check("service apply web.toml", 0, &[])?;
    let hiding = Browser::new(&cluster, 0);
    let showing = Browser::new(&cluster, 1);
    wait_for_page(
        &showing,
        "/console",
        &["default/web has no ready instance", PLANTED[3]],
    )
    .await?;
    let shown = showing.crawl(["/console".to_owned()])?;
    for planted in PLANTED {
        assert!(
            shown.values().any(|page| page.contains(planted)),
            "no page shows {planted}"
        );
    }
    // The setting does not allow actions.
    showing.submit(TAKE_SNAPSHOT, "")?.check(403, &["read-only"])?;

    let mut leaks = Vec::new();
    for (url, page) in hiding.crawl(shown.into_keys())? {
        // A page may repeat its own URL.
        let leaked = PLANTED
            .iter()
            .filter(|planted| page.contains(*planted) && !url.contains(*planted));
        leaks.extend(leaked.map(|planted| format!("{url} shows {planted}")));
    }
    assert_eq!(leaks, [""; 0]);
    hiding
        .get("/console")?
        .check(200, &["default/web has no ready instance"])?;
    Ok(())
}

#[tokio::test]
async fn with_authorization_a_visitor_logs_in_and_has_the_roles_of_the_token() -> Result<()> {
    let cluster = secure::start(1, &["console.allow_actions=true", "console.show_data=true"]).await?;
    let anonymous = Browser::new(&cluster, 0);
    let viewer = cluster.token("support", "viewer", "").await?;
    let viewer = anonymous.clone().log_in(&viewer)?;
    let urls = viewer
        .crawl(SECTIONS.map(|section| format!("/console{section}")))?
        .into_keys();
    for url in urls.filter(|url| !url.starts_with("/console/assets/")) {
        let page = anonymous.get(&url)?.check(401, &[r#"name="token""#])?;
        assert!(!page.contains(&cluster.nodes[0].client), "{url}");
    }
    let event = anonymous
        .stream("/console/cluster")?
        .event()?
        .context("no event")?;
    assert!(event["content"].is_null() && event["reload"] == true, "{event}");
    for token in ["", "wrong"] {
        let response = anonymous.submit("/console/login", &format!("&token={token}"))?;
        assert_eq!(
            (response.status, response.header("set-cookie")),
            (401, ""),
            "{token}"
        );
    }
    anonymous.submit(TAKE_SNAPSHOT, "")?.check(401, &[])?;

    viewer
        .get("/console/cluster")?
        .check(200, &["token:support", &cluster.nodes[0].client])?;
    viewer
        .submit(TAKE_SNAPSHOT, "")?
        .check(403, &["The cluster refused the request."])?;
    let admin = anonymous.log_in(&cluster.token("deploy", "admin", "").await?)?;
    // A form token is valid only in its own session.
    assert_eq!(admin.post(TAKE_SNAPSHOT, "", &viewer.form_token()?)?.status, 403);
    assert_eq!(snapshot_jobs(&cluster).await?, 0);
    assert_eq!(admin.submit(TAKE_SNAPSHOT, "")?.status, 303);
    assert_eq!(snapshot_jobs(&cluster).await?, 1);

    let client = native::client(&cluster)?;
    // The login has an entry too, which is committed in the background, before or after that of the action.
    let entry = until("the action is audited", TIMEOUT, || async {
        let entries = client.audit(v1::ListAuditRequest::default()).await?.entries;
        Ok(entries
            .into_iter()
            .find(|entry| entry.principal == "token:deploy" && entry.method.ends_with("Snapshots/Create")))
    })
    .await?;
    assert!(entry.source.starts_with("127.0.0.1"), "{entry:?}");
    Ok(())
}

#[tokio::test]
async fn the_overview_of_a_restricted_visitor_causes_no_denials() -> Result<()> {
    let cluster = secure::start(1, &[]).await?;
    let browser = Browser::new(&cluster, 0).log_in(&cluster.token("team", "viewer", "default").await?)?;
    let page = wait_for_page(&browser, "/console", &["The cluster is healthy"]).await?;
    assert!(
        !page.contains("Cannot ") && !page.contains("Last good snapshot"),
        "{page}"
    );
    // This denial is recorded after any that the overview caused.
    browser.submit(TAKE_SNAPSHOT, "")?.check(403, &[])?;
    let client = native::client(&cluster)?;
    let methods = until("the denial is audited", TIMEOUT, || async {
        let entries = client
            .audit(v1::ListAuditRequest::default())
            .await?
            .entries
            .into_iter();
        let methods: Vec<_> = entries
            .filter(|e| e.principal == "token:team")
            .map(|e| e.method)
            .collect();
        Ok(methods
            .iter()
            .any(|method| method.ends_with("/Create"))
            .then_some(methods))
    })
    .await?;
    assert_eq!(methods, ["console/Login", "holdfast.v1.Snapshots/Create"]);
    Ok(())
}

#[tokio::test]
async fn logout_and_revocation_end_a_session_and_its_stream() -> Result<()> {
    let cluster = secure::start(1, &[]).await?;
    let token = cluster.token("support", "viewer", "").await?;
    let first = Browser::new(&cluster, 0).log_in(&token)?;
    let second = Browser::new(&cluster, 0).log_in(&token)?;
    let first_stream = open_stream(&first, "/console/cluster")?;
    let second_stream = open_stream(&second, "/console/cluster")?;

    // This browser ignores the deletion of its cookie.
    first.submit("/console/logout", "")?.check(303, &[])?;
    first.get("/console/cluster")?.check(401, &[])?;
    assert_stream_ends(first_stream)?;
    second.get("/console/cluster")?.check(200, &[])?;

    native::client(&cluster)?.revoke_token("support").await?;
    assert_stream_ends(second_stream)?;
    second.get("/console/cluster")?.check(401, &[])?;
    Ok(())
}

#[tokio::test]
async fn streams_are_limited_and_do_not_delay_a_shutdown() -> Result<()> {
    let mut cluster = Cluster::start_single(&["limits.drain_timeout_ms=600000"], 1).await?;
    let browser = Browser::new(&cluster, 0);
    let streams = (0..32).map(|_| open_stream(&browser, "/console/cluster"));
    let mut streams = streams.collect::<Result<Vec<_>>>()?;
    browser.stream("/console/cluster")?.check(429, &["32 pages"])?;
    browser.get("/console/cluster")?.check(200, &[])?;

    streams.pop();
    let reopen = || async { open_stream(&browser, "/console/cluster").map(Some) };
    streams.push(until("the closed stream frees its place", TIMEOUT, reopen).await?);
    assert_eq!(browser.stream("/console/cluster")?.status, 429);

    // A connection that does not end would hold the shutdown for the drain timeout, which outlasts this wait.
    cluster.stop(0).await
}

#[tokio::test]
async fn the_cluster_page_shows_what_is_survivable_by_zone_and_marks_a_lost_node() -> Result<()> {
    let mut cluster = start(&[r#"node.zone="b""#, r#"node.zone="c""#]).await?;
    let browser = Browser::new(&cluster, 0);
    let parts = [
        "survives the loss of any 1 node.",
        "No zone",
        "Zone b",
        "set node.zone on node 1",
    ];
    let page = wait_for_page(&browser, "/console/cluster", &parts).await?;
    assert!(
        !page.contains("may fail") && !page.contains("lost</span>"),
        "{page}"
    );

    cluster.stop(0).await?;
    cluster.nodes[0]
        .extra_args
        .extend(["--zone", "d"].map(str::to_owned));
    cluster.start_node(0)?;
    let page = wait_for_page(&browser, "/console/cluster", &["any 1 node, or of any zone."]).await?;
    let order = [
        "Zone b",
        r#"id="node-2""#,
        "Zone c",
        r#"id="node-3""#,
        "Zone d",
        r#"id="node-1""#,
    ];
    let order = order.map(|part| page.find(part));
    assert!(order[0].is_some() && order.is_sorted(), "{page}");

    native::client(&cluster)?
        .set_replication(None, Some(5000))
        .await?;
    cluster.kill(2)?;
    let parts = [
        "survives no further failure.",
        "cannot be lost",
        "</span>lost</span>",
        "--replaces 3",
    ];
    wait_for_page(&browser, "/console/cluster", &parts).await?;
    Ok(())
}

#[tokio::test]
async fn a_controller_without_quorum_says_so_and_shows_which_nodes_are_down() -> Result<()> {
    let mut cluster = Cluster::start(3, 2).await?;
    let browser = Browser::new(&cluster, 0);
    let page = wait_for_page(&browser, "/console", &["The cluster is healthy"]).await?;
    assert!(!page.contains("has lost quorum"), "{page}");

    cluster.kill(2)?;
    wait_for_page(
        &browser,
        "/console",
        &["serving but degraded", "is unreachable", "tolerate no further"],
    )
    .await?;
    let mut stream = open_stream(&browser, "/console/cluster")?;
    cluster.kill(1)?;
    let deadline = Instant::now() + TIMEOUT;
    while !stream.event()?.context("the stream ended")?["notices"]
        .to_string()
        .contains("has lost quorum")
    {
        assert!(
            Instant::now() < deadline,
            "the stream does not report the lost quorum"
        );
    }
    let page = browser.get("/console/cluster")?.check(
        200,
        &["Controller node-1 has lost quorum", r#"title="no leader""#],
    )?;
    let rows = between(&page, r#"<tr id="node-"#, "</tr>");
    let is_down: Vec<bool> = rows
        .map(|row| row.contains(">dead<") || row.contains(">unreachable<"))
        .collect();
    assert_eq!(is_down, [false, true, true], "{page}");
    browser
        .get("/console/cluster/partitions/1")?
        .check(200, &["no leader", "absent"])?;
    let parts = [
        "The cluster is unavailable",
        "3 of 3 partitions have no leader",
        "Restart the failed controllers",
    ];
    browser.get("/console")?.check(200, &parts)?;
    Ok(())
}

#[tokio::test]
async fn the_request_history_counts_clients_on_all_nodes_but_not_the_console() -> Result<()> {
    const PUTS: u64 = 40;
    let cluster = start(&["console.enabled=false"]).await?;
    let browser = Browser::new(&cluster, 0);
    let connection = cluster.admin().connection(&cluster, 0, &[]).await?;
    let history = || async {
        let request = v1::GetRequestHistoryRequest {};
        let response = StatisticsClient::new(connection.clone())
            .get_request_history(request)
            .await?;
        anyhow::Ok(response.into_inner().intervals)
    };
    // The page is loaded continuously, and no client is active after the first intervals.
    wait_for_page(&browser, "/console", &["<strong>0 requests/s</strong>"]).await?;
    let idle_ms = history().await?.last().context("no interval")?.end_wall_ms;

    let mut kv = cluster.client(1).await?;
    for _ in 0..PUTS {
        kv.put("key", "value", None).await?;
    }
    let intervals = until("the writes are reported", TIMEOUT, || async {
        let mut intervals = history().await?;
        intervals.retain(|interval| interval.end_wall_ms > idle_ms);
        let writes: u64 = intervals.iter().map(|interval| interval.writes).sum();
        let is_complete = intervals
            .iter()
            .all(|interval| interval.writes == 0 || interval.nodes == 2);
        Ok((writes >= PUTS && is_complete).then_some(intervals))
    })
    .await?;
    let requests: f64 = intervals
        .iter()
        .map(|interval| interval.requests_per_second * 5.0)
        .sum();
    assert!(requests >= PUTS as f64 * 0.8, "{intervals:?}");
    let busiest = intervals
        .iter()
        .max_by_key(|interval| interval.writes)
        .context("no interval")?;
    assert!(
        (1..=busiest.write_p99_us).contains(&busiest.write_p50_us),
        "{busiest:?}"
    );
    Ok(())
}

#[tokio::test]
async fn a_snapshot_leads_to_its_timeline_and_its_set_can_be_verified() -> Result<()> {
    let cluster = Cluster::start_with(&["console.allow_actions=true"], Vec::new(), 3).await?;
    let browser = Browser::new(&cluster, 0);
    browser
        .get("/console")?
        .check(200, &["The cluster has no snapshot"])?;
    let location = browser.submit(TAKE_SNAPSHOT, "")?.header("location").to_owned();
    assert_eq!(location, "/console/snapshots/jobs/1?done=1");
    // The stages come from the node that took the snapshot, and are absent if its report is late.
    until("each bar has the three stages", TIMEOUT, || async {
        let page = wait_for_page(&browser, &location, &["/console/snapshots/sets/1"]).await?;
        let bars = between(&page, r#"<td class="bars">"#, "</td>");
        let stages: Vec<usize> = bars.map(|bar| bar.matches("<rect").count()).collect();
        anyhow::ensure!(stages == [3; 4], "{page}");
        Ok(Some(()))
    })
    .await?;
    wait_for_page(&browser, "/console", &["Nothing needs attention", "set 1"]).await?;

    let verify = "/console/snapshots/sets/1/verify";
    browser
        .get(verify)?
        .check(200, &["holdfast snapshot verify --set 1"])?;
    browser
        .submit(verify, "")?
        .check(200, &["The set is intact.", "4 of 4 partitions"])?;
    for path in [
        "snapshots/jobs/9",
        "snapshots/sets/0",
        "snapshots/sets/x",
        "cluster/partitions/9",
        "cluster/nodes/9/drain",
    ] {
        browser
            .get(&format!("/console/{path}"))?
            .check(404, &["Not found"])?;
    }

    let drain = "/console/cluster/nodes/3/drain";
    browser.submit(drain, "")?.check(303, &[])?;
    assert_eq!(
        cluster.json(0, &["nodes", "list"])?["nodes"][2]["state"],
        "draining"
    );
    Ok(())
}
