//! The Redis and PostgreSQL recipes, compared with Sentinel, Patroni, an unmanaged Redis and HAProxy.
//!
//! These measurements need hosts that can be cut off, so `tests/integration/failover` takes them in the chaos
//! test's network namespaces. This module summarizes its samples.

use std::collections::BTreeMap;
use std::process::Stdio;

use anyhow::{Context, ensure};
use tokio::process::Command;

use super::{largest, median};
use crate::Options;
use crate::report::{Row, Section, medians, row};

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../jepsen/run-failover");

const NOTE: &str = "\
The unchanged recipes of `examples/recipes`, apart from their restart budget, run on three hosts with three \
controllers, each in its own network namespace. One client writes through the listener of `holdfast lb` every \
10 ms: a commit in PostgreSQL, or `SET` and `WAIT 1` in Redis. A failover lasts from the fault until the first \
acknowledgement of a write that started after it. A switchover's pause is the longest gap between \
acknowledgements. A host is cut off by dropping all of its packets. Three Sentinels with \
`down-after-milliseconds 1000` watch the same Redis configuration, and their client asks one of them for the \
primary. Patroni runs on three etcd members with its shortest TTL (20 s, `loop_wait` 2 s) and asynchronous \
replication; its rounds are separate clusters that are cut off together, and their clients try both replicas \
directly. `redis-benchmark` uses its default 50 connections. The bare Redis has the same persistence settings and \
two replicas, and all of Holdfast's processes are suspended while it is measured. HAProxy runs in TCP mode in \
front of the managed primary. For the loss of a whole group, PostgreSQL archives into a directory, all three hosts are \
killed at a random time, and a fourth restores the archive; the loss lasts from the first acknowledged commit that is \
missing until the kill. Command: `make bench ONLY=stateful`, as root.";

/// How a row is derived from the named series of samples.
enum Figure {
    /// The median and range of a series, in this unit.
    Median(&'static str, &'static str),
    /// The largest sample of a series, in this unit.
    Largest(&'static str, &'static str),
    /// The ratio of the medians of two series.
    Ratio(&'static str, &'static str),
}

#[rustfmt::skip]
const ROWS: [(&str, Figure); 24] = {
    use Figure::{Largest, Median, Ratio};
    [
        ("Redis primary's process killed", Median("redis kill", "s")),
        ("the same with Sentinel", Median("sentinel kill", "s")),
        ("process killed, relative to Sentinel", Ratio("redis kill", "sentinel kill")),
        ("Redis primary's host cut off", Median("redis cut", "s")),
        ("PostgreSQL primary's host cut off", Median("postgres cut", "s")),
        ("the same with Patroni", Median("patroni cut", "s")),
        ("Redis host cut off, relative to Patroni", Ratio("redis cut", "patroni cut")),
        ("PostgreSQL host cut off, relative to Patroni", Ratio("postgres cut", "patroni cut")),
        ("Redis switchover, pause", Median("redis switchover", "s")),
        ("PostgreSQL switchover, pause", Median("postgres switchover", "s")),
        ("acknowledged writes lost in all of Holdfast's rounds", Median("lost", "")),
        ("PostgreSQL commits lost with all members and disks, worst round", Largest("archive loss", "s")),
        ("`SET`, managed Redis", Median("managed SET", "/s")),
        ("`GET`, managed Redis", Median("managed GET", "/s")),
        ("`SET`, bare Redis", Median("bare SET", "/s")),
        ("`GET`, bare Redis", Median("bare GET", "/s")),
        ("`SET`, managed relative to bare", Ratio("managed SET", "bare SET")),
        ("`GET`, managed relative to bare", Ratio("managed GET", "bare GET")),
        ("`SET` through the TCP listener", Median("listener SET", "/s")),
        ("`GET` through the TCP listener", Median("listener GET", "/s")),
        ("`SET` through HAProxy", Median("haproxy SET", "/s")),
        ("`GET` through HAProxy", Median("haproxy GET", "/s")),
        ("`SET`, listener relative to HAProxy", Ratio("listener SET", "haproxy SET")),
        ("`GET`, listener relative to HAProxy", Ratio("listener GET", "haproxy GET")),
    ]
};

const DATABASES_NOTE: &str = "\
The hosts and the client are those of `stateful`. A primary's host is cut off, in turn with and without other users, who \
hold a transaction with a long query on every member, change session defaults and run DDL that blocks the replicas' replay. \
Eight sessions commit every 50 ms while a user is added, `hba` changes and that user's password is rotated, and through \
PgBouncer during a switchover; a session that gets any error counts as dropped. An upgrade takes one table of 1 GB from \
PostgreSQL 15 to 18, and its pause is the longest gap between commits, each of which needs a standby. \
Command: `make bench ONLY=databases`, as root.";

#[rustfmt::skip]
const DATABASE_ROWS: [(&str, Figure); 6] = {
    use Figure::{Largest, Median, Ratio};
    [
        ("PostgreSQL failover beside other users, relative to idle", Ratio("postgres busy", "postgres idle")),
        ("MariaDB failover beside other users, relative to idle", Ratio("mariadb busy", "mariadb idle")),
        ("Redis failover beside other users, relative to idle", Ratio("redis busy", "redis idle")),
        ("sessions dropped by online changes, worst round", Largest("dropped by change", "")),
        ("sessions dropped by a switchover through PgBouncer, worst round", Largest("dropped by switchover", "")),
        ("major upgrade of 1 GB, pause", Median("upgrade pause", "s")),
    ]
};

const BACKUPS_NOTE: &str = "\
One instance of the recipe holds a table of 5 GB with an index, in a cluster with TLS and a keyring, so its backups are \
encrypted. pgBackRest backs up a second server with a copy of those files, without encryption. Both repositories are empty \
directories on the data's disk, and the systems take turns. A restore lasts until the copy accepts writes. The agent's \
memory is its peak during a backup and a restore, and the disk is the growth of its directory during a backup. A restore \
to the latest time is planned in an archive to which empty segments from before the base backup were added. \
Command: `make bench ONLY=backups`, as root.";

#[rustfmt::skip]
const BACKUP_ROWS: [(&str, Figure); 13] = {
    use Figure::{Largest, Median, Ratio};
    [
        ("size of the database", Median("size", "GB")),
        ("full backup", Median("holdfast backup", "s")),
        ("full backup, speed relative to pgBackRest's defaults", Ratio("default backup", "holdfast backup")),
        ("full backup, speed relative to pgBackRest with zstd and two processes", Ratio("tuned backup", "holdfast backup")),
        ("restore of that backup", Median("holdfast restore", "s")),
        ("restore, speed relative to pgBackRest's defaults", Ratio("default restore", "holdfast restore")),
        ("restore, speed relative to pgBackRest with zstd and two processes", Ratio("tuned restore", "holdfast restore")),
        ("upload after appending 1% of the rows, share of a full backup", Median("incremental", "%")),
        ("local disk that a backup uses, worst round", Largest("holdfast disk", "MB")),
        ("the agent's memory", Median("holdfast memory", "MB")),
        ("the agent's memory, relative to a tenth of the data", Ratio("holdfast memory", "small memory")),
        ("planning a restore among 500 segments", Median("plan among 500", "s")),
        ("planning a restore among 500,000 segments, relative", Ratio("plan among 500000", "plan among 500")),
    ]
};

const ENCRYPTION_NOTE: &str = "\
A cluster with TLS runs each recipe twice on three agents: with its defaults, and with `tls = \"off\"`. The two take turns \
under a load through `holdfast lb`. `pgbench` runs eight clients at scale 10 for 10 s, and negotiates TLS itself. \
`redis-benchmark` uses 50 plaintext connections, which the load balancer encrypts. Command: `make bench ONLY=encryption`, \
as root.";

#[rustfmt::skip]
const ENCRYPTION_ROWS: [(&str, Figure); 8] = {
    use Figure::{Median, Ratio};
    [
        ("`pgbench`, TPC-B, encrypted", Median("encrypted tpcb-like", "/s")),
        ("`pgbench`, TPC-B, relative to plaintext", Ratio("encrypted tpcb-like", "plaintext tpcb-like")),
        ("`pgbench`, selects, encrypted", Median("encrypted select-only", "/s")),
        ("`pgbench`, selects, relative to plaintext", Ratio("encrypted select-only", "plaintext select-only")),
        ("Redis `SET`, encrypted", Median("encrypted SET", "/s")),
        ("Redis `SET`, relative to plaintext", Ratio("encrypted SET", "plaintext SET")),
        ("Redis `GET`, encrypted", Median("encrypted GET", "/s")),
        ("Redis `GET`, relative to plaintext", Ratio("encrypted GET", "plaintext GET")),
    ]
};

/// Runs the measurements and builds their table.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    Ok(Section {
        title: "Stateful services".to_string(),
        note: NOTE.to_string(),
        rows: measure(options, &[], ROWS).await?,
    })
}

/// Like [`run`], for what users do to a running database.
pub async fn run_databases(options: &Options) -> anyhow::Result<Section> {
    let parts = ["--only=busy", "--only=changes", "--only=upgrade"];
    Ok(Section {
        title: "Databases in use".to_string(),
        note: DATABASES_NOTE.to_string(),
        rows: measure(options, &parts, DATABASE_ROWS).await?,
    })
}

/// Like [`run`], for the backups of a database.
pub async fn run_backups(options: &Options) -> anyhow::Result<Section> {
    Ok(Section {
        title: "Backups of a database".to_string(),
        note: BACKUPS_NOTE.to_string(),
        rows: measure(options, &["--only=pgbackrest", "--only=planning"], BACKUP_ROWS).await?,
    })
}

/// Like [`run`], for the cost of the databases' TLS.
pub async fn run_encryption(options: &Options) -> anyhow::Result<Section> {
    Ok(Section {
        title: "Encrypted databases".to_string(),
        note: ENCRYPTION_NOTE.to_string(),
        rows: measure(options, &["--only=encryption"], ENCRYPTION_ROWS).await?,
    })
}

async fn measure(
    options: &Options,
    parts: &[&str],
    table: impl IntoIterator<Item = (&'static str, Figure)>,
) -> anyhow::Result<Vec<Row>> {
    let child = Command::new(PROGRAM)
        .args(["bench", "--rounds", &options.rounds.to_string(), "--holdfast"])
        .arg(&options.holdfast)
        .arg("--etcd")
        .arg(&options.etcd[0])
        .args(parts)
        .env("TMPDIR", &options.data_dir)
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {PROGRAM}"))?;
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "{PROGRAM} failed: {}", output.status);
    let samples: BTreeMap<String, Vec<f64>> =
        serde_json::from_slice(&output.stdout).context("parse the samples")?;
    let series = |name: &str| {
        let found = samples.get(name).cloned();
        found.with_context(|| format!("no samples of `{name}`"))
    };
    let mut rows = Vec::new();
    for (label, figure) in table {
        rows.push(match figure {
            Figure::Median(name, unit) => medians(label, unit, &series(name)?, &[]),
            Figure::Largest(name, unit) => row(label, unit, largest(&series(name)?)),
            Figure::Ratio(ours, peer) => row(label, "x", median(series(ours)?) / median(series(peer)?)),
        });
    }
    Ok(rows)
}
