//! The CPU time that a store spends while a real kube-apiserver lists many objects in pages.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use h2::client::SendRequest;
use holdfast_tls::Tls;
use prost::bytes::Bytes;
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use testkit::Wait;
use tokio::process::{Child, Command};
use tonic::codegen::http::{Method, Request};
use types::limits::DEFAULT_PARTITIONS;

use super::{SETUP_TIMEOUT, median};
use crate::kv::Connection;
use crate::report::{Section, medians};
use crate::socket::Socket;
use crate::system::{DEFAULT_CLUSTER, Kind, NODES, Setup, System};
use crate::tls::{self, Authority};
use crate::{Options, profile, progress};

const OBJECTS: usize = 20_000;
const DATA_BYTES: usize = 1024;
/// The page size of `kubectl` and of client-go's informers.
const PAGE_OBJECTS: usize = 500;
/// Listings per round. The kernel reports CPU time in steps of 10 ms.
const LISTINGS: u32 = 4;
const CONCURRENT_CREATES: usize = 64;
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for the API server to reconnect to a restarted store, which is not part of a listing.
const RECONNECT_TIME: Duration = Duration::from_secs(8);
/// How long `--profile` records.
const PROFILE_LENGTH: Duration = Duration::from_secs(3);

/// A store with its API server, which is killed first on drop.
struct Subject {
    _api_server: Child,
    api_address: String,
    tls: Tls,
    store: Connection,
    system: System,
}

/// A connection to an API server.
struct Api {
    requests: SendRequest<Bytes>,
    address: String,
}

#[derive(Deserialize)]
struct Page {
    items: Vec<IgnoredAny>,
    metadata: PageMetadata,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(default, rename = "continue")]
    next: String,
}

/// Lists the same objects from each system, in alternating rounds.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let mut subjects = Vec::new();
    for kind in [DEFAULT_CLUSTER].into_iter().chain(options.etcds()) {
        progress(format!("listing: create {OBJECTS} objects in {kind:?}"));
        subjects.push(Subject::start(options, kind).await?);
    }
    let mut rows = Vec::new();
    let mut warm_etcd = Vec::new();
    for (name, writes) in [("without writes", false), ("with a write between pages", true)] {
        let mut rounds = vec![Vec::new(); subjects.len()];
        for _ in 0..options.rounds {
            for (index, subject) in subjects.iter_mut().enumerate() {
                let dir = options.profile.as_deref().filter(|_| index == 0);
                let title = format!("listing {name}");
                let pids = &subject.system.pids;
                let recording = profile::record(dir, &title, pids, PROFILE_LENGTH)?;
                rounds[index].push(subject.cpu_ms_per_listing(writes, LISTINGS).await?);
                profile::finish(recording)?;
            }
        }
        progress(format!("  {name}: {rounds:.0?} ms (Holdfast first)"));
        let by_median = |a: &&Vec<f64>, b: &&Vec<f64>| median(a.to_vec()).total_cmp(&median(b.to_vec()));
        let etcd = rounds[1..].iter().min_by(by_median).context("no etcd")?;
        if !writes {
            warm_etcd.clone_from(etcd);
        }
        let measure = format!("listing {name}");
        rows.push(medians(&measure, "ms", &rounds[0], etcd));
    }
    let mut cold = Vec::new();
    for _ in 0..options.rounds {
        cold.push(subjects[0].cold_cpu_ms(options).await?);
    }
    let measure = "listing after a restart";
    rows.push(medians(measure, "ms", &cold, &warm_etcd));
    Ok(Section {
        title: "Paged listings by Kubernetes".to_owned(),
        note: format!(
            "kube-apiserver, without its watch cache, lists {OBJECTS} ConfigMaps with {DATA_BYTES} bytes of data \
             in pages of {PAGE_OBJECTS}. The CPU time is that of the store's three nodes. A write to another key \
             makes the later pages reads at a past revision, as they are in a busy cluster. The etcd column shows \
             the lowest figure of the versions measured. Only Holdfast is restarted, which empties its caches. Command: `make bench ONLY=listing`."
        ),
        rows,
    })
}

impl Subject {
    async fn start(options: &Options, kind: Kind) -> anyhow::Result<Subject> {
        let system = System::start(options, kind).await?;
        let dir = system.dir.join("kubernetes");
        let authority = Authority::init(options, &dir)?;
        authority.issue_server("api")?;
        let address = std::net::TcpListener::bind((tls::HOST, 0))?.local_addr()?;
        let mut api_server = spawn_api_server(options, &system, &dir, address.port())?;
        let tls = Tls::load(authority.files(tls::ADMIN))?;
        let connect = async || match Api::connect(address.to_string(), &tls).await {
            Err(error) if matches!(api_server.try_wait(), Ok(None)) => Err(error),
            connected_or_exited => Ok(connected_or_exited),
        };
        let api = Wait::up_to(SETUP_TIMEOUT)
            .every(POLL_INTERVAL)
            .retry(connect)
            .await;
        let api = api.flatten().with_context(|| {
            let log = std::fs::read_to_string(dir.join("log")).unwrap_or_default();
            format!(
                "kube-apiserver is not serving: {}",
                log.lines().last().unwrap_or_default()
            )
        })?;
        let create = |number: usize| {
            let data = Alphanumeric.sample_string(&mut SmallRng::seed_from_u64(number as u64), DATA_BYTES);
            // As with generated names, the order of the names is unrelated to that of the writes.
            let name = format!("{}-{number}", data[..8].to_lowercase());
            let object = json!({"metadata": {"name": name}, "data": {"data": data}});
            api.request(Method::POST, CONFIG_MAPS, object.to_string())
        };
        let created = stream::iter(0..OBJECTS)
            .map(create)
            .buffer_unordered(CONCURRENT_CREATES);
        created.try_for_each(async |_| Ok(())).await?;
        Ok(Subject {
            _api_server: api_server,
            api_address: address.to_string(),
            tls,
            store: Connection::open(&system.endpoints[0]).await?,
            system,
        })
    }

    /// Restarts Holdfast, which empties its caches, and measures one listing.
    async fn cold_cpu_ms(&mut self, options: &Options) -> anyhow::Result<f64> {
        self.system
            .restart(options, &Setup::new(NODES, DEFAULT_PARTITIONS))
            .await?;
        tokio::time::sleep(RECONNECT_TIME).await;
        self.cpu_ms_per_listing(false, 1).await
    }

    async fn cpu_ms_per_listing(&mut self, writes: bool, listings: u32) -> anyhow::Result<f64> {
        // The API server closes a connection after 90 idle seconds, which can pass while other stores are used.
        let api = Api::connect(self.api_address.clone(), &self.tls).await?;
        let before = self.system.cpu_seconds()?;
        for _ in 0..listings {
            let mut listed = 0;
            let mut next = String::new();
            loop {
                let path = format!("{CONFIG_MAPS}?limit={PAGE_OBJECTS}&continue={next}");
                let page = api.request(Method::GET, &path, String::new()).await?;
                let page: Page = serde_json::from_slice(&page).context("parse a page")?;
                listed += page.items.len();
                next = page.metadata.next;
                if next.is_empty() {
                    break;
                }
                if writes {
                    self.store.put(b"bench/other".to_vec(), Vec::new()).await?;
                }
            }
            ensure!(listed == OBJECTS, "listed {listed} of {OBJECTS} objects");
        }
        Ok((self.system.cpu_seconds()? - before) * 1000.0 / f64::from(listings))
    }
}

fn spawn_api_server(options: &Options, store: &System, dir: &Path, port: u16) -> anyhow::Result<Child> {
    let servers: Vec<String> = store.endpoints.iter().map(|at| format!("http://{at}")).collect();
    let program = &options.kube_apiserver;
    let path = |flag: &str, file: &str| format!("--{flag}={}", dir.join("tls").join(file).display());
    Command::new(program)
        .arg(format!("--etcd-servers={}", servers.join(",")))
        .arg(format!("--secure-port={port}"))
        .args(["bind", "advertise"].map(|name| format!("--{name}-address={}", tls::HOST)))
        .args([
            path("client-ca-file", "ca.crt"),
            path("tls-cert-file", "api.crt"),
            path("tls-private-key-file", "api.key"),
            path("service-account-key-file", "api.crt"),
            path("service-account-signing-key-file", "api.key"),
        ])
        .args([
            "--watch-cache=false",
            "--enable-priority-and-fairness=false",
            "--authorization-mode=AlwaysAllow",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-issuer=https://127.0.0.1",
        ])
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(dir.join("log"))?)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("run {} (scripts/install-deps.sh bench)", program.display()))
}

impl Api {
    /// Succeeds once the API server has created the default namespace.
    async fn connect(address: String, tls: &Tls) -> anyhow::Result<Api> {
        let stream = tls.connect(tls::HOST, Socket::connect(&address).await?.0).await?;
        let (requests, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        let api = Api { requests, address };
        api.request(Method::GET, "/api/v1/namespaces/default", String::new())
            .await?;
        Ok(api)
    }

    async fn request(&self, method: Method, path: &str, body: String) -> anyhow::Result<Vec<u8>> {
        let request = Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.address))
            .header("content-type", "application/json");
        let mut requests = self.requests.clone().ready().await?;
        let (response, mut upload) = requests.send_request(request.body(())?, body.is_empty())?;
        if !body.is_empty() {
            upload.send_data(body.into(), true)?;
        }
        let (head, mut download) = response.await?.into_parts();
        let mut content = Vec::new();
        while let Some(chunk) = download.data().await.transpose()? {
            download.flow_control().release_capacity(chunk.len())?;
            content.extend_from_slice(&chunk);
        }
        ensure!(
            head.status.is_success(),
            "{path}: {}",
            String::from_utf8_lossy(&content)
        );
        Ok(content)
    }
}
