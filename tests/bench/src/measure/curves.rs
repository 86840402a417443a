//! Scaling curves: the rate of puts and linearizable gets as one parameter varies. The parameters are
//! value size, partitions and keys.

use super::snapshots::namespace_per_partition;
use super::{Keys, Namespace, median, restart, write_keys};
use crate::load::{self, Load, Operation, VALUE_BYTES};
use crate::report::{Row, Section, medians, row};
use crate::system::{DEFAULT_CLUSTER, Kind, NODES, Setup, System};
use crate::{Options, profile, progress};

const PARTITIONS: u32 = 16;
const OPERATIONS: [(Operation, &str); 2] = [(Operation::Put, "put"), (Operation::Get, "get")];
/// Number of clients in the partition and key curves.
const CLIENTS: usize = 256;
/// Number of keys in the value-size curve. It is small so that the puts soon give every key the new size.
const SIZED_KEYS: u64 = 250;

/// The rate in each round, indexed by operation and then by system (Holdfast, etcd).
type Rates = [[Vec<f64>; 2]; 2];

/// The labels and method text of one curve.
struct Curve {
    title: &'static str,
    x_label: &'static str,
    note: &'static str,
}

/// Runs the load on each system in alternation: Holdfast first, then etcd if it is given.
async fn rates(options: &Options, systems: &[&System], load: &Load, point: &str) -> anyhow::Result<Rates> {
    let loads: Vec<_> = systems.iter().map(|system| (*system, load)).collect();
    rates_of(options, &loads, point).await
}

/// Like [`rates`], with a load for each system.
async fn rates_of(options: &Options, loads: &[(&System, &Load)], point: &str) -> anyhow::Result<Rates> {
    let mut rates = Rates::default();
    let length = options.load_length() / 2;
    for (rates, (operation, name)) in rates.iter_mut().zip(OPERATIONS) {
        for _ in 0..options.rounds {
            for (index, (&(system, load), rates)) in loads.iter().zip(rates.iter_mut()).enumerate() {
                let load = Load {
                    operation,
                    ..load.clone()
                };
                let dir = options.profile.as_deref().filter(|_| index == 0);
                let recording = profile::record(dir, &format!("{name} {point}"), &system.pids, length)?;
                let measured = load::run(&system.endpoints, &load, length).await?;
                profile::finish(recording)?;
                rates.push(measured.rate);
            }
        }
        progress(format!("  {name}, {point}: {rates:.0?}/s"));
    }
    Ok(rates)
}

impl Curve {
    fn section(self, points: &[(f64, Rates)]) -> Section {
        let mut rows = Vec::new();
        for (operation, (_, name)) in OPERATIONS.iter().enumerate() {
            for (at, rates) in points {
                let [ours, etcd] = &rates[operation];
                let measure = format!("{name}, {at} {}", self.x_label);
                rows.push(medians(&measure, "/s", ours, etcd));
            }
        }
        Section {
            title: self.title.to_owned(),
            note: self.note.to_owned(),
            rows,
        }
    }
}

/// Starts Holdfast and etcd, and writes the keys that the loads use.
async fn start_filled(options: &Options) -> anyhow::Result<[System; 2]> {
    let system = System::start_holdfast(options, &Setup::new(NODES, PARTITIONS)).await?;
    let etcd = System::start(options, Kind::Etcd { which: 0 }).await?;
    load::fill(&system.endpoints, load::KEYS).await?;
    load::fill(&etcd.endpoints, load::KEYS).await?;
    Ok([system, etcd])
}

/// Measures puts and gets with values of up to 64 KiB.
pub async fn value_curve(options: &Options) -> anyhow::Result<Section> {
    let curve = Curve {
        title: "Scaling with value size",
        x_label: "bytes per value",
        note: "64 clients, 250 keys. The gets read the values that the puts wrote. Command: `make bench ONLY=values`.",
    };
    let [system, etcd] = start_filled(options).await?;
    let mut points = Vec::new();
    for value_bytes in [16, 256, 4 << 10, 64 << 10] {
        let point = format!("{value_bytes} bytes per value");
        let load = Load {
            value_bytes,
            keys: SIZED_KEYS,
            ..Load::closed_loop(Operation::Put, 64)
        };
        points.push((
            value_bytes as f64,
            rates(options, &[&system, &etcd], &load, &point).await?,
        ));
    }
    system.stop().await?;
    Ok(curve.section(&points))
}

/// A row with the median rate of an operation at point `at`, as a fraction of its rate at the first point.
fn relative(measure: &str, points: &[(f64, Rates)], operation: usize, at: usize) -> Row {
    let rate = |point: usize| median(points[point].1[operation][0].clone());
    row(measure, "", rate(at) / rate(0))
}

/// Writes `keys` keys, divided among the namespaces, and measures a load over all of them.
async fn measure_spread(
    options: &Options,
    system: &System,
    etcd: Option<&System>,
    namespaces: &[Namespace],
    keys: u64,
) -> anyhow::Result<Rates> {
    let whole = Load {
        keys,
        ..Load::closed_loop(Operation::Put, CLIENTS)
    };
    let load = whole.clone().over(
        namespaces
            .iter()
            .map(|namespace| namespace.name.clone())
            .collect(),
    );
    let point = format!(
        "{keys} keys in {} partitions on {} nodes",
        namespaces.len(),
        system.pids.len()
    );
    let keys = Keys {
        count: load.keys,
        every: 1,
        value_bytes: VALUE_BYTES,
    };
    write_keys(system, namespaces, keys).await?;
    let mut loads = vec![(system, &load)];
    loads.extend(etcd.map(|etcd| (etcd, &whole)));
    rates_of(options, &loads, &point).await
}

/// Starts a cluster and measures a load that is spread over one namespace per partition.
async fn measure_setup(options: &Options, setup: &Setup) -> anyhow::Result<Rates> {
    let system = System::start_holdfast(options, setup).await?;
    let rates = measure_spread(
        options,
        &system,
        None,
        &namespace_per_partition(&system).await?,
        load::KEYS,
    )
    .await?;
    system.stop().await?;
    Ok(rates)
}

/// Measures puts and gets over 1 to 256 partitions.
pub async fn partition_curve(options: &Options) -> anyhow::Result<Section> {
    let curve = Curve {
        title: "Scaling with partitions",
        x_label: "partitions",
        note: "256 clients, spread over one namespace per partition. Command: `make bench ONLY=partitions`.",
    };
    let mut points = Vec::new();
    for partitions in [1, 4, 16, 64, 256] {
        progress(format!("{partitions} partitions"));
        let setup = Setup::new(NODES, partitions);
        points.push((f64::from(partitions), measure_setup(options, &setup).await?));
    }
    let mut section = curve.section(&points);
    section.rows.extend([
        relative("put, 16 partitions relative to one", &points, 0, 2),
        relative("put, 256 partitions relative to one", &points, 0, 4),
        relative("get, 256 partitions relative to one", &points, 1, 4),
    ]);
    Ok(section)
}

/// Measures the key curve, and the restart time at each number of keys.
pub async fn key_curve(options: &Options) -> anyhow::Result<Section> {
    let curve = Curve {
        title: "Scaling with keys",
        x_label: "keys",
        note: "256 clients access all keys, which are spread over the partitions of a default cluster. Then each node in turn is \
            killed with kill -9 and restarted. Command: `make bench ONLY=keys`.",
    };
    let mut points = Vec::new();
    let mut restarts = Vec::new();
    for keys in [
        options.keys / 100,
        options.keys / 10,
        options.keys,
        options.keys * 10,
    ] {
        let name = format!("{keys} keys");
        progress(&name);
        let system = System::start(options, DEFAULT_CLUSTER).await?;
        let namespaces = namespace_per_partition(&system).await?;
        let etcd = if keys == options.keys {
            let etcd = System::start(options, Kind::Etcd { which: 0 }).await?;
            load::fill(&etcd.endpoints, keys).await?;
            Some(etcd)
        } else {
            None
        };
        let rates = measure_spread(options, &system, etcd.as_ref(), &namespaces, keys).await?;
        drop(etcd);
        points.push((keys as f64, rates));
        let [linearizable, _] = restart::measure(options, &system, &namespaces, &name).await?;
        restarts.push(linearizable);
        system.stop().await?;
    }
    let mut section = curve.section(&points);
    let measure = "put, most keys relative to fewest";
    section.rows.push(relative(measure, &points, 0, 3));
    section.rows.extend(restarts);
    Ok(section)
}
