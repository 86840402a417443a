//! Compares `holdfast lb` with nginx as a proxy, in front of the same service instances.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use holdfast_client::{Client, ServiceName, v1};
use tokio::process::{Child, Command};
use tokio::time::Instant;

use super::{NAMESPACE, PARTITIONS, apply, delete_service, holdfast, start_agents, wait_ready};
use crate::measure::median;
use crate::process::{self, Signal};
use crate::report::{Section, row};
use crate::system::{Kind, System};
use crate::{Options, ports, progress};

/// Number of backends. Each is an nginx that returns a fixed response.
const INSTANCES: u32 = 2;
/// Client connections, each with one request in flight.
const CONNECTIONS: u32 = 64;
/// Duration of the unmeasured load before each round.
pub(super) const WARM_UP: Duration = Duration::from_secs(1);

/// Start script of a backend. It writes the nginx config at startup, because the port is only assigned then.
const INSTANCE: &str = "\
printf '%s' \"daemon off; worker_processes 1; pid nginx.pid; error_log stderr;
events { worker_connections 1024; }
http { access_log off; keepalive_requests 1000000000; client_body_temp_path b; proxy_temp_path p; fastcgi_temp_path f;
uwsgi_temp_path u; scgi_temp_path s; server { listen 127.0.0.1:$PORT; location / { return 200 hello; } } }\" > nginx.conf
exec nginx -p . -e stderr -c nginx.conf";

/// The result of one `wrk` run.
pub(super) struct WrkResult {
    pub(super) rate: f64,
    p50_ms: f64,
    p99_ms: f64,
}

/// The master process of nginx, which is stopped on drop.
struct Nginx(Child);

impl Drop for Nginx {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id() {
            // After SIGKILL, its workers would keep running.
            let _ = process::signal(pid, Signal::TERM);
        }
    }
}

/// Measures `holdfast lb`, nginx and a direct connection in alternation.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    progress("load balancer: start");
    let partitions = PARTITIONS;
    let system = System::start(options, Kind::Holdfast { partitions }).await?;
    let agents = start_agents(options, &system, 1).await?;
    let client = Client::new(&system.endpoints, holdfast_client::Options::default())?;
    let service = start_backends(&client).await?;
    let instances = addresses(&client, &service).await?;
    let ports = [ports::free().await?, ports::free().await?];
    let [ours, theirs] = ports.map(|port| format!("127.0.0.1:{port}"));
    let data_dir = system.dir.join("lb");
    let mut balancer = holdfast(options, &system, "lb", &data_dir);
    balancer.args(["--service", &format!("{NAMESPACE}/web"), "--listen", &ours]);
    let balancer = balancer.spawn().context("start holdfast lb")?;
    let nginx = start_nginx(&system.dir.join("nginx"), &theirs, &instances)?;
    for (label, port) in ["holdfast lb", "nginx"].into_iter().zip(ports) {
        ports::wait_listening(label, port).await?;
    }
    let mut results: [Vec<WrkResult>; 3] = Default::default();
    for round in 1..=options.rounds {
        progress(format!("load balancer: round {round} of {}", options.rounds));
        for (address, results) in [&ours, &theirs, &instances[0]].into_iter().zip(&mut results) {
            load(address, WARM_UP).await?;
            results.push(load(address, options.load_length()).await?);
        }
    }
    drop(balancer);
    drop(nginx);
    delete_service(&client, &service).await?;
    drop(agents);
    system.stop().await?;
    Ok(section(&results))
}

/// Starts the service under load.
pub(super) async fn start_backends(client: &Client) -> anyhow::Result<ServiceName> {
    let service = ServiceName::new(NAMESPACE, "web");
    let launch = v1::Launch {
        command: ["sh", "-c", INSTANCE].map(str::to_owned).to_vec(),
        ports: vec![v1::Port {
            name: "http".to_owned(),
            ..v1::Port::default()
        }],
        ..v1::Launch::default()
    };
    apply(client, &service, INSTANCES, launch).await?;
    wait_ready(client, &service, INSTANCES as usize, Instant::now()).await?;
    Ok(service)
}

fn section(results: &[Vec<WrkResult>; 3]) -> Section {
    let summarize = |pick: fn(&WrkResult) -> f64| {
        results
            .each_ref()
            .map(|results| median(results.iter().map(pick).collect()))
    };
    let [rate, nginx_rate, direct_rate] = summarize(|s| s.rate);
    let [p50_ms, nginx_p50_ms, direct_p50_ms] = summarize(|s| s.p50_ms);
    let [p99_ms, nginx_p99_ms, direct_p99_ms] = summarize(|s| s.p99_ms);
    let rows = vec![
        row("requests", "/s", rate),
        row("request rate relative to nginx", "", rate / nginx_rate),
        row("latency, p50", "ms", p50_ms),
        row("latency added, p50", "ms", p50_ms - direct_p50_ms),
        row("latency, p99", "ms", p99_ms),
    ];
    let note = format!(
        "`wrk` sends HTTP/1.1 requests over {CONNECTIONS} connections, in alternation through `holdfast \
         lb`, through nginx as a proxy, and directly to a backend. The {INSTANCES} backends are nginx too. \
         Through nginx: {nginx_rate:.0}/s, p50 {nginx_p50_ms:.2} ms, p99 {nginx_p99_ms:.2} ms. Direct: \
         {direct_rate:.0}/s, p50 {direct_p50_ms:.2} ms, p99 {direct_p99_ms:.2} ms. Command: `make bench \
         ONLY=balancer`."
    );
    Section {
        title: "Load balancer".to_string(),
        note,
        rows,
    }
}

async fn addresses(client: &Client, service: &ServiceName) -> anyhow::Result<Vec<String>> {
    let view = client.service(service).await?;
    let http_address = |instance: &v1::Instance| instance.addresses.get("http").cloned();
    let found: Option<Vec<String>> = view.instances.iter().map(http_address).collect();
    found.context("an instance has no address")
}

/// Starts nginx as a proxy with upstream keep-alive, configured as its documentation recommends.
fn start_nginx(dir: &Path, listen: &str, instances: &[String]) -> anyhow::Result<Nginx> {
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let servers: String = instances
        .iter()
        .map(|address| format!("server {address};"))
        .collect();
    let settings = format!(
        "daemon off; worker_processes auto; pid nginx.pid; error_log stderr; events {{ worker_connections 4096; }}
         http {{ access_log off; keepalive_requests 1000000000; client_body_temp_path b; proxy_temp_path p; fastcgi_temp_path f;
         uwsgi_temp_path u; scgi_temp_path s;
         upstream web {{ {servers} keepalive {CONNECTIONS}; keepalive_requests 1000000000; }}
         server {{ listen {listen};
         location / {{ proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection \"\"; }} }} }}"
    );
    std::fs::write(dir.join("nginx.conf"), settings).context("write nginx.conf")?;
    Command::new("nginx")
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(Nginx)
        .context("start nginx (make deps-test installs it)")
}

pub(super) async fn load(address: &str, length: Duration) -> anyhow::Result<WrkResult> {
    let output = Command::new("wrk")
        .args(["--threads", "1", "--latency"])
        .args(["--connections", &CONNECTIONS.to_string()])
        .args(["--duration", &format!("{}s", length.as_secs())])
        .arg(format!("http://{address}/"))
        .output()
        .await
        .context("run wrk (make deps-test installs it)")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let failed = text.contains("Non-2xx") || text.contains("Socket errors");
    if !output.status.success() || failed {
        bail!("wrk: {text}{}", String::from_utf8_lossy(&output.stderr));
    }
    read(&text).with_context(|| format!("parse the output of wrk: {text}"))
}

/// Parses the output of `wrk`.
fn read(text: &str) -> Option<WrkResult> {
    let after = |name: &str| {
        text.lines()
            .find_map(|line| line.trim().strip_prefix(name))
            .map(str::trim)
    };
    Some(WrkResult {
        rate: after("Requests/sec:")?.parse().ok()?,
        p50_ms: milliseconds(after("50%")?)?,
        p99_ms: milliseconds(after("99%")?)?,
    })
}

fn milliseconds(text: &str) -> Option<f64> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_alphabetic())?);
    let unit_ms = match unit {
        "us" => 0.001,
        "ms" => 1.0,
        "s" => 1000.0,
        _ => return None,
    };
    number.parse::<f64>().ok().map(|number| number * unit_ms)
}

#[cfg(test)]
mod tests {
    use testkit::Wait;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn nginx_leaves_no_worker_behind() {
        let dir = std::env::temp_dir().join(format!("bench-nginx-{}", std::process::id()));
        let port = ports::free().await.unwrap();
        let address = format!("127.0.0.1:{port}");
        let nginx = start_nginx(&dir, &address, std::slice::from_ref(&address)).unwrap();
        ports::wait_listening("nginx", port).await.unwrap();
        // Only a worker responds. It rejects this request without proxying it.
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(b"?\r\n").await.unwrap();
        stream.read_u8().await.unwrap();

        drop(nginx);
        let is_closed = async || TcpStream::connect(&address).await.is_err();
        Wait::DEFAULT.until("the port is closed", is_closed).await;
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn parses_wrk_output() {
        let text = "  Latency Distribution\n     50%  635.00us\n     75%    1.20ms\n     99%    1.02s \nRequests/sec:  45678.90\n";
        let results = read(text).expect("parse");
        assert_eq!(
            (results.rate, results.p50_ms, results.p99_ms),
            (45678.9, 0.635, 1020.0)
        );
        assert!(
            read("Requests/sec: 1\n").is_none(),
            "the latency distribution is required"
        );
    }
}
