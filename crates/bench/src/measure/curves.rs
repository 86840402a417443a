//! How the rate of puts and of linearizable gets changes with one thing at a time: clients, the size of values, watchers,
//! partitions, nodes, and keys.

use super::snapshots::one_each;
use super::{Keys, Namespace, median, restart, write_keys};
use crate::load::{self, Load, Operation, VALUE_BYTES};
use crate::plot::{Line, Plot, Scale};
use crate::report::{Section, Target, medians};
use crate::system::{Kind, NODES, Setup, System};
use crate::{Options, say};

const PARTITIONS: u32 = 16;
const OPERATIONS: [(Operation, &str); 2] = [(Operation::Put, "put"), (Operation::Get, "get")];
/// Clients, where their number is not what changes.
const CLIENTS: usize = 256;
/// Keys where the size of values changes: so few that all have the new size soon.
const SIZED_KEYS: u64 = 250;

/// Of each operation, ours and etcd's rate in each round.
type Rates = [[Vec<f64>; 2]; 2];

/// What changes, and where the drawing goes.
struct Curve {
    title: &'static str,
    across: &'static str,
    file: &'static str,
    note: &'static str,
}

/// Draws all curves but that of keys, which takes as long as they do together.
pub async fn run(options: &Options) -> anyhow::Result<Vec<Section>> {
    let mut sections = of_one_cluster(options).await?;
    sections.push(of_partitions(options).await?);
    sections.push(of_nodes(options).await?);
    Ok(sections)
}

/// Loads Holdfast, and in turn with it etcd, if that is given too.
async fn rates(options: &Options, systems: &[&System], load: &Load) -> anyhow::Result<Rates> {
    let (mut rates, length) = (Rates::default(), options.load_length() / 2);
    for (rates, (operation, name)) in rates.iter_mut().zip(OPERATIONS) {
        let load = Load {
            operation,
            ..load.clone()
        };
        // Watchers have nothing to do with gets.
        if operation == Operation::Get && load.watchers > 0 {
            continue;
        }
        for _ in 0..options.rounds {
            for (system, rates) in systems.iter().zip(rates.iter_mut()) {
                let measured = load::run(&system.endpoints, &load, length).await?;
                rates.push(match load.watchers {
                    0 => measured.rate,
                    // Who lets watchers fall behind has not done the work.
                    watchers => {
                        measured.events as f64 / watchers as f64 / (load::WARM_UP + length).as_secs_f64()
                    }
                });
            }
        }
        say(format!("    {name}: {rates:.0?}/s"));
    }
    Ok(rates)
}

impl Curve {
    fn section(self, points: &[(f64, Rates)]) -> Section {
        let (mut lines, mut rows) = (Vec::new(), Vec::new());
        for (operation, (_, name)) in OPERATIONS.iter().enumerate() {
            for (system, whose) in ["Holdfast", "etcd"].iter().enumerate() {
                let all = points
                    .iter()
                    .map(|(at, rates)| (*at, median(rates[operation][system].clone())));
                lines.push(Line {
                    name: format!("{name}, {whose}"),
                    points: all.filter(|(_, rate)| *rate > 0.0).collect(),
                });
            }
            for (at, rates) in points {
                let [ours, etcd] = &rates[operation];
                let measure = format!("{name}, {at} {}", self.across);
                rows.extend((!ours.is_empty()).then(|| medians(&measure, "/s", ours, etcd, Target::None)));
            }
        }
        lines.retain(|line| !line.points.is_empty());
        Section {
            title: self.title.to_owned(),
            note: self.note.to_owned(),
            rows,
            plot: Some(Plot {
                file: self.file,
                title: self.title.to_owned(),
                across: self.across,
                scale: Scale::Doubling,
                up: "answers a second",
                lines,
            }),
        }
    }
}

/// What changes from load to load alone.
async fn of_one_cluster(options: &Options) -> anyhow::Result<Vec<Section>> {
    let system = System::found(options, &Setup::of(NODES, PARTITIONS)).await?;
    let etcd = System::start(options, Kind::Etcd { which: 0 }).await?;
    load::fill(&system.endpoints, load::KEYS).await?;
    load::fill(&etcd.endpoints, load::KEYS).await?;
    let puts = |clients| Load::of(Operation::Put, clients);
    let clients = [1, 4, 16, 64, 256, 1024].map(|clients| (clients as f64, puts(clients)));
    let sizes = [16, 256, 4 << 10, 64 << 10].map(|value_bytes| {
        let load = Load {
            value_bytes,
            keys: SIZED_KEYS,
            ..puts(64)
        };
        (value_bytes as f64, load)
    });
    let watchers = [1, 100, 1000, 10_000].map(|watchers| {
        let load = Load { watchers, ..puts(64) };
        (watchers as f64, load)
    });
    let curves = [
        (
            Curve {
                title: "More clients",
                across: "clients",
                file: "benchmarks.clients.svg",
                note: "16 partitions, one key space, 16 connections.",
            },
            clients.to_vec(),
        ),
        (
            Curve {
                title: "Larger values",
                across: "bytes of a value",
                file: "benchmarks.values.svg",
                note: "64 clients, 250 keys. What is read was written by the puts before.",
            },
            sizes.to_vec(),
        ),
        (
            Curve {
                title: "More watchers of everything",
                across: "watchers",
                file: "benchmarks.watchers.svg",
                note: "64 clients; each watcher is sent every put, by the node that it asks. The rate is that of puts which reach a watcher.",
            },
            watchers.to_vec(),
        ),
    ];
    let mut sections = Vec::new();
    for (curve, loads) in curves {
        say(curve.title);
        let mut points = Vec::new();
        for (at, load) in loads {
            say(format!("  {at} {}", curve.across));
            points.push((at, rates(options, &[&system, &etcd], &load).await?));
        }
        sections.push(curve.section(&points));
    }
    system.stop().await?;
    Ok(sections)
}

/// Writes so many keys, shared out among key spaces, and has clients go over all of them.
async fn spread(
    options: &Options,
    system: &System,
    namespaces: &[Namespace],
    keys: u64,
) -> anyhow::Result<Rates> {
    let load = Load {
        keys,
        ..Load::of(Operation::Put, CLIENTS)
    };
    let load = load.over(namespaces.iter().map(|one| one.name.clone()).collect());
    let keys = Keys {
        count: load.keys,
        every: 1,
        value_bytes: VALUE_BYTES,
    };
    write_keys(system, namespaces, keys).await?;
    rates(options, &[system], &load).await
}

/// Loads a new cluster whose clients are spread over a key space in each partition.
async fn of_setup(options: &Options, setup: &Setup) -> anyhow::Result<Rates> {
    let system = System::found(options, setup).await?;
    let rates = spread(options, &system, &one_each(&system).await?, load::KEYS).await?;
    system.stop().await?;
    Ok(rates)
}

async fn of_partitions(options: &Options) -> anyhow::Result<Section> {
    let curve = Curve {
        title: "More partitions",
        across: "partitions",
        file: "benchmarks.partitions.svg",
        note: "256 clients, spread over a key space in each partition.",
    };
    let mut points = Vec::new();
    for partitions in [1, 4, 16, 64, 256] {
        say(format!("{partitions} partitions"));
        let setup = Setup::of(NODES, partitions);
        points.push((f64::from(partitions), of_setup(options, &setup).await?));
    }
    Ok(curve.section(&points))
}

async fn of_nodes(options: &Options) -> anyhow::Result<Section> {
    let curve = Curve {
        title: "More nodes",
        across: "nodes",
        file: "benchmarks.nodes.svg",
        note: "256 clients over 16 partitions, each of which has three replicas. All nodes share this machine, so that more of \
               them have less each.",
    };
    let mut points = Vec::new();
    for nodes in [3, 5, 7] {
        say(format!("{nodes} nodes"));
        let setup = Setup::of(nodes, PARTITIONS);
        points.push((nodes as f64, of_setup(options, &setup).await?));
    }
    Ok(curve.section(&points))
}

/// Draws the curve of keys, and restarts nodes with each number of them.
pub async fn of_keys(options: &Options) -> anyhow::Result<Section> {
    let curve = Curve {
        title: "More keys",
        across: "keys",
        file: "benchmarks.keys.svg",
        note: "256 clients over 16 partitions that have so many keys. The clients go over all of them. Then one node after the other is \
               killed with kill -9 and started again.",
    };
    let (mut points, mut restarts) = (Vec::new(), Vec::new());
    for keys in [
        options.keys / 100,
        options.keys / 10,
        options.keys,
        options.keys * 10,
    ] {
        let name = format!("{keys} keys");
        say(&name);
        let system = System::found(options, &Setup::of(NODES, PARTITIONS)).await?;
        let namespaces = one_each(&system).await?;
        points.push((keys as f64, spread(options, &system, &namespaces, keys).await?));
        let [linearizably, _] = restart::measure(options, &system, &namespaces, &name, Target::None).await?;
        restarts.push(linearizably);
        system.stop().await?;
    }
    let mut section = curve.section(&points);
    section.rows.extend(restarts);
    Ok(section)
}
