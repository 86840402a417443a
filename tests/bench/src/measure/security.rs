//! The cost of mutual TLS and authorization, for Holdfast and for etcd with the same configuration. Each runs
//! twice, in plaintext and secured, and the four clusters are measured in alternation.

use anyhow::{Context, ensure};
use etcd_client::{Permission, UserAddOptions};
use holdfast_client::{Client, Credentials};
use holdfast_tls::Tls;
use tonic::Code;

use super::each;
use crate::kv::Connection;
use crate::load::{self, Load, Operation};
use crate::report::{Row, Section, medians};
use crate::system::{Kind, NODES, Setup, System};
use crate::tls::{ADMIN, Authority};
use crate::{Options, profile, progress};

const LOADS: [(&str, Operation, usize); 4] = [
    ("put", Operation::Put, 64),
    ("put", Operation::Put, 256),
    ("get", Operation::Get, 64),
    ("get", Operation::Get, 256),
];
/// Number of partitions, as in `make run`.
const PARTITIONS: u32 = 16;
/// The etcd user of the clients, and its role.
const USER: &str = "bench";
/// The prefix of the keys that the role may read and write.
const KEY_PREFIX: &str = "bench/";

/// A running system, and how the clients authenticate to it.
struct Contender {
    name: &'static str,
    system: System,
    credentials: Credentials,
    tls: Option<Tls>,
}

/// The result of one round of a load.
struct Run {
    rate: f64,
    /// CPU time of the three nodes per successful request, in microseconds.
    cpu_us: f64,
}

/// Runs all loads.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    progress("security: start four clusters");
    let holdfast = async |secure: bool| {
        let setup = Setup {
            secure,
            settings: Vec::from_iter(secure.then(|| "tls.client=mutual".to_owned())),
            ..Setup::new(NODES, PARTITIONS)
        };
        System::start_holdfast(options, &setup).await
    };
    let contenders = [
        Contender::plaintext("Holdfast", holdfast(false).await?).await?,
        Contender::secure("secure Holdfast", holdfast(true).await?, options).await?,
        Contender::plaintext("etcd", System::start(options, Kind::Etcd { which: 0 }).await?).await?,
        Contender::secure("secure etcd", System::start_secure_etcd(options).await?, options).await?,
    ];
    let mut rows = Vec::new();
    for (name, operation, clients) in LOADS {
        let name = format!("{name}, {clients} clients");
        progress(format!("  {name}"));
        let mut runs: [Vec<Run>; 4] = Default::default();
        for _ in 0..options.rounds {
            for (contender, runs) in contenders.iter().zip(&mut runs) {
                let load = Load::closed_loop(operation, clients);
                runs.push(contender.run_round(options, &name, load).await?);
            }
        }
        rows.extend(compare(&name, &runs));
    }
    for contender in contenders {
        contender.system.stop().await?;
    }
    Ok(Section {
        title: "TLS and authorization".to_owned(),
        note: "Secure clusters use mutual TLS on the client and peer ports. Their clients are an etcd user that \
               is identified by its certificate's common name, and whose role covers one key range. Holdfast \
               also has `auth.required`. Gets are linearizable, and the load generator shares the CPUs. The \
               four clusters of three nodes stay up and are measured in alternating rounds; figures are medians \
               of the rounds. \
               The etcd column shows the first version listed. Command: `make bench ONLY=security`."
            .to_owned(),
        rows,
    })
}

impl Contender {
    async fn plaintext(name: &'static str, system: System) -> anyhow::Result<Contender> {
        load::fill(&system.endpoints, load::KEYS).await?;
        Ok(Contender {
            name,
            system,
            credentials: Credentials::default(),
            tls: None,
        })
    }

    /// Turns etcd's authentication on, and checks that it restricts the clients.
    async fn secure(name: &'static str, system: System, options: &Options) -> anyhow::Result<Contender> {
        let authority = Authority::of(options, &system.dir);
        let mut credentials = Credentials::default();
        credentials.tls = Some(authority.files(ADMIN));
        let mut etcd = etcd_client(&system.endpoints[0], &credentials).await?;
        for (user, role) in [("root", "root"), (ADMIN, "root"), (USER, USER)] {
            if user == role {
                etcd.role_add(role).await?;
            }
            let by_certificate = UserAddOptions::new().with_no_pwd();
            etcd.user_add(user, "", Some(by_certificate)).await?;
            etcd.user_grant_role(user, role).await?;
        }
        let keys = Permission::read_write(KEY_PREFIX).with_prefix();
        etcd.role_grant_permission(USER, keys).await?;
        etcd.auth_enable().await?;
        let tls = Tls::load(authority.issue_user(USER)?)?;
        let mut connection = Connection::open_with(&system.endpoints[0], Some(&tls)).await?;
        let outside = connection.put(b"other".to_vec(), Vec::new()).await;
        let is_denied = matches!(&outside, Err(status) if status.code() == Code::PermissionDenied);
        ensure!(
            is_denied,
            "{name} did not deny a put outside the role: {outside:?}"
        );
        load::fill_with(&system.endpoints, load::KEYS, Some(&tls)).await?;
        Ok(Contender {
            name,
            system,
            credentials,
            tls: Some(tls),
        })
    }

    async fn run_round(&self, options: &Options, name: &str, load: Load) -> anyhow::Result<Run> {
        let endpoints = self.leader_first().await?;
        let length = options.load_length();
        let load = Load {
            tls: self.tls.clone(),
            ..load
        };
        let name = format!("{}, {name}", self.name);
        let profile_dir = options.profile.as_deref().filter(|_| name.contains("Holdfast"));
        let recording = profile::record(profile_dir, &name, &self.system.pids, length)?;
        let before = self.system.cpu_seconds()?;
        let measured = load::run(&endpoints, &load, length).await?;
        let cpu_us = (self.system.cpu_seconds()? - before) * 1e6 / measured.responses.max(1) as f64;
        profile::finish(recording)?;
        let rate = measured.rate;
        let errors = measured.errors;
        progress(format!("    {name}: {rate:.0}/s, {errors} errors"));
        ensure!(
            errors * 100 <= measured.responses,
            "{name}: {errors} requests failed"
        );
        Ok(Run { rate, cpu_us })
    }

    /// Returns the endpoints, starting with the leader's, which gets one connection more than the others.
    async fn leader_first(&self) -> anyhow::Result<Vec<String>> {
        let mut endpoints = self.system.endpoints.clone();
        for _ in 0..NODES {
            let status = etcd_client(&endpoints[0], &self.credentials)
                .await?
                .status()
                .await?;
            if status.header().context("no header")?.member_id() == status.leader() {
                return Ok(endpoints);
            }
            endpoints.rotate_left(1);
        }
        anyhow::bail!("{} has no leader", self.name)
    }
}

async fn etcd_client(endpoint: &str, credentials: &Credentials) -> anyhow::Result<etcd_client::Client> {
    let client = Client::with_credentials([endpoint], Default::default(), credentials.clone())?;
    Ok(client.kv("default").await?)
}

fn compare(name: &str, [ours, ours_secure, etcd, etcd_secure]: &[Vec<Run>; 4]) -> [Row; 5] {
    let rates = |runs: &[Run]| each(runs, |run| run.rate);
    let cpu = |runs: &[Run]| each(runs, |run| run.cpu_us);
    // Ratios are taken within a round, so that a slow phase of the machine affects both sides.
    let kept = |secure: &[Run], plaintext: &[Run]| -> Vec<f64> {
        let rounds = secure.iter().zip(plaintext);
        rounds
            .map(|(secure, plaintext)| secure.rate / plaintext.rate)
            .collect()
    };
    let row = |label: &str, unit, ours: Vec<f64>, etcd: Vec<f64>| {
        medians(&format!("{name}, {label}"), unit, &ours, &etcd)
    };
    let our_share = kept(ours_secure, ours);
    let etcd_share = kept(etcd_secure, etcd);
    let our_cpu = cpu(ours_secure);
    let etcd_cpu = cpu(etcd_secure);
    [
        row("plaintext", "/s", rates(ours), rates(etcd)),
        row("secure", "/s", rates(ours_secure), rates(etcd_secure)),
        row("secure relative to plaintext", "", our_share, etcd_share),
        row("node CPU per request, plaintext", "us", cpu(ours), cpu(etcd)),
        row("node CPU per request, secure", "us", our_cpu, etcd_cpu),
    ]
}
