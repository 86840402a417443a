//! Conversions between service files and specifications. An omitted field is zero or empty in the
//! specification, and the cluster fills in its default.

mod launch;
mod policy;
mod stateful;

pub use policy::wave_path;

use super::file::{
    Archive, Canary, Entities, File, Guard, Instances, Journal, Mode, Ordered, Placement, Preemptible,
    Restart, RestoreTime, Scaled, Site, Start, Target, Traffic, Update,
};
use super::units::{Millis, Size, Thousandths};
use super::week::{Scheduled, Window};
use crate::FieldError;
use holdfast_api::v1;
use std::collections::BTreeMap;
use std::mem::take;

/// Latency targets are stored in microseconds.
const MICROS_IN_MILLI: u64 = 1000;

fn ms(time: Option<Millis>) -> u64 {
    time.map_or(0, |time| time.0)
}

/// Maps zero and empty values to `None`, so that they are omitted.
fn some<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

fn time(ms: u64) -> Option<Millis> {
    some(Millis(ms))
}

fn convert_all<A: Into<B>, B>(items: Vec<A>) -> Vec<B> {
    items.into_iter().map(Into::into).collect()
}

fn convert_values<A: Into<B>, B>(table: BTreeMap<String, A>) -> BTreeMap<String, B> {
    table
        .into_iter()
        .map(|(name, value)| (name, value.into()))
        .collect()
}

impl File {
    /// Converts to the API's specification.
    pub fn into_spec(mut self) -> Result<v1::Spec, FieldError> {
        let has_components = self.components.as_ref().is_some_and(|table| !table.0.is_empty());
        let plan = self.update.take_plan(has_components)?;
        let sites = self.sites.take().unwrap_or_default().0;
        let components = self.take_components()?;
        let launch = self.take_launch()?;
        Ok(v1::Spec {
            launch: Some(launch),
            scaling: Some(scaling(self.instances)),
            placement: Some(self.placement.into()),
            restarts: Some(v1::Restarts {
                max: self.restart.max,
                window_ms: ms(self.restart.window),
                backoff_min_ms: ms(self.restart.backoff_min),
                backoff_max_ms: ms(self.restart.backoff_max),
                jitter_percent: self.restart.jitter,
                reset_ms: ms(self.restart.reset),
            }),
            update: Some(update(self.update)?),
            traffic: Some(traffic(
                self.traffic,
                convert_all(self.listeners.unwrap_or_default()),
            )),
            downtime: windows("downtime", &self.downtime.unwrap_or_default())?,
            external: self.external.unwrap_or_default(),
            schedule: schedule(&self.schedule.unwrap_or_default())?,
            volume: self.volume.map(Into::into),
            retain_data_ms: self.retain_data.map(|time| time.0),
            overrides: convert_all(self.overrides.unwrap_or_default()),
            components,
            roles: self.roles.map(Into::into),
            hooks: convert_values(self.hooks.unwrap_or_default()),
            files: convert_values(self.files.unwrap_or_default()),
            ordered_start: self.start == Some(Start::Ordered),
            backup: self.backup.map(Into::into),
            restore_from: self.restore_from.unwrap_or_default(),
            restore_to_wall_ms: self.restore_to.map_or(0, |time| time.0),
            archive: self.archive.map(|archive| v1::ArchivePolicy {
                retain_ms: ms(archive.retain),
            }),
            data_version: self.data_version.unwrap_or_default(),
            drill: None,
            task: self.task.map(Into::into),
            before_update: self.before_update.unwrap_or_default(),
            sites: sites.into_iter().map(Site::into_api).collect(),
            plan,
            guard: self.guard.map(Guard::into_service_policy).transpose()?,
            entities: self.entities.map(Into::into),
        })
    }

    /// Converts from the API's specification, which has no name or namespace.
    pub fn from_spec(spec: &v1::Spec) -> File {
        let mut spec = spec.clone();
        policy::fold_into_bake(&mut spec);
        let components = spec.components.into_iter().map(File::from_component);
        let service = File {
            external: some(spec.external),
            task: spec.task.map(Into::into),
            before_update: some(spec.before_update),
            downtime: some(Window::from_api(&spec.downtime)),
            backup: spec.backup.map(Into::into),
            restore_from: some(spec.restore_from),
            restore_to: some(spec.restore_to_wall_ms).map(RestoreTime),
            sites: some(Ordered(spec.sites.into_iter().map(Site::from_api).collect())),
            guard: spec.guard.map(Into::into),
            entities: spec.entities.map(Into::into),
            components: some(Ordered(components.collect())),
            ..File::default()
        };
        if service.components.is_some() {
            let update = Update::default().with_plan(spec.plan, true);
            return File { update, ..service };
        }
        let restarts = spec.restarts.unwrap_or_default();
        let mut traffic = spec.traffic.unwrap_or_default();
        File {
            instances: spec.scaling.map(instances),
            placement: spec.placement.unwrap_or_default().into(),
            restart: Restart {
                max: restarts
                    .max
                    .filter(|max| *max != service_machine::defaults::UNLIMITED_RESTARTS),
                window: time(restarts.window_ms),
                backoff_min: time(restarts.backoff_min_ms),
                backoff_max: time(restarts.backoff_max_ms),
                jitter: restarts.jitter_percent,
                reset: time(restarts.reset_ms),
            },
            update: Update::from_spec(&spec.update.unwrap_or_default()).with_plan(spec.plan, false),
            listeners: some(convert_all(take(&mut traffic.listeners))),
            traffic: Traffic::from_spec(traffic),
            schedule: some(Scheduled::from_api(&spec.schedule)),
            volume: spec.volume.map(Into::into),
            retain_data: spec.retain_data_ms.map(Millis),
            overrides: some(convert_all(spec.overrides)),
            roles: spec.roles.map(Into::into),
            archive: spec.archive.map(|archive| Archive {
                retain: time(archive.retain_ms),
            }),
            data_version: some(spec.data_version),
            hooks: some(convert_values(spec.hooks)),
            files: some(convert_values(spec.files)),
            start: spec.ordered_start.then_some(Start::Ordered),
            ..service.with_launch(spec.launch.unwrap_or_default())
        }
    }
}

impl From<Entities> for v1::EntityOptions {
    fn from(entities: Entities) -> v1::EntityOptions {
        v1::EntityOptions {
            shards: entities.shards.unwrap_or_default(),
            passivate_after_ms: ms(entities.passivate_after),
            memory_bytes: entities.memory.unwrap_or_default().0,
            max_attempts: entities.max_attempts.unwrap_or_default(),
            activation_rate: entities.activation_rate.unwrap_or_default(),
            request_retention_ms: ms(entities.request_retention),
            max_backlog_bytes: entities.max_backlog.unwrap_or_default().0,
            quota_bytes: entities.quota.unwrap_or_default().0,
        }
    }
}

impl From<v1::EntityOptions> for Entities {
    fn from(options: v1::EntityOptions) -> Entities {
        Entities {
            shards: some(options.shards),
            passivate_after: time(options.passivate_after_ms),
            memory: some(Size(options.memory_bytes)),
            max_attempts: some(options.max_attempts),
            activation_rate: some(options.activation_rate),
            request_retention: time(options.request_retention_ms),
            max_backlog: some(Size(options.max_backlog_bytes)),
            quota: some(Size(options.quota_bytes)),
        }
    }
}

impl From<Placement> for v1::Placement {
    fn from(placement: Placement) -> v1::Placement {
        let preemptible = placement.preemptible;
        v1::Placement {
            labels: placement.labels.unwrap_or_default(),
            spread_by: String::new(),
            spread: placement.spread.unwrap_or_default(),
            colocate_with: placement.colocate_with.unwrap_or_default(),
            separate_from: placement.separate_from.unwrap_or_default(),
            host_grace_ms: ms(placement.host_grace),
            anti_affinity: placement.anti_affinity.unwrap_or_default(),
            preemptible: preemptible.map(|Preemptible { min_regular }| v1::Preemptible { min_regular }),
        }
    }
}

impl From<v1::Placement> for Placement {
    fn from(placement: v1::Placement) -> Placement {
        let preemptible = placement.preemptible;
        Placement {
            labels: some(placement.labels),
            spread: some(placement.spread).or(some(placement.spread_by).map(|label| vec![label])),
            colocate_with: some(placement.colocate_with),
            separate_from: some(placement.separate_from),
            host_grace: time(placement.host_grace_ms),
            anti_affinity: some(placement.anti_affinity),
            preemptible: preemptible.map(|v1::Preemptible { min_regular }| Preemptible { min_regular }),
        }
    }
}

fn scaling(instances: Option<Instances>) -> v1::Scaling {
    let scaled = match instances {
        None => return v1::Scaling::default(),
        Some(Instances::Fixed(number)) => {
            return v1::Scaling {
                min: number,
                max: number,
                ..Default::default()
            };
        }
        Some(Instances::Scaled(scaled)) => scaled,
    };
    let target = scaled.target;
    let one = |measure: v1::Measure, name: &str, milli: u64| v1::Target {
        measure: measure.into(),
        milli,
        name: name.to_owned(),
    };
    let requests = target
        .requests
        .map(|limit| one(v1::Measure::Requests, "", limit.0));
    let in_flight = target
        .in_flight
        .map(|limit| one(v1::Measure::InFlight, "", limit.0));
    let latency = target
        .latency
        .map(|limit| one(v1::Measure::Latency, "", limit.0 * MICROS_IN_MILLI));
    let jobs = target.jobs.map(|limit| one(v1::Measure::Jobs, "", limit.0));
    let own = target.custom.unwrap_or_default();
    let own = own
        .iter()
        .map(|(name, limit)| one(v1::Measure::Own, name, limit.0));
    v1::Scaling {
        min: scaled.min.unwrap_or_default(),
        max: scaled.max.unwrap_or_default(),
        targets: requests
            .into_iter()
            .chain(in_flight)
            .chain(latency)
            .chain(jobs)
            .chain(own)
            .collect(),
        up_delay_ms: ms(scaled.up_delay),
        down_delay_ms: ms(scaled.down_delay),
        window_ms: ms(scaled.window),
    }
}

fn instances(scaling: v1::Scaling) -> Instances {
    // Equal bounds with targets are not fixed: a schedule may enable autoscaling at other times.
    if scaling.min == scaling.max && scaling.targets.is_empty() {
        return Instances::Fixed(scaling.min);
    }
    let mut target = Target::default();
    for one in scaling.targets {
        match one.measure() {
            v1::Measure::Requests => target.requests = Some(Thousandths(one.milli)),
            v1::Measure::InFlight => target.in_flight = Some(Thousandths(one.milli)),
            v1::Measure::Latency => target.latency = time(one.milli / MICROS_IN_MILLI),
            v1::Measure::Jobs => target.jobs = Some(Thousandths(one.milli)),
            v1::Measure::Own => {
                target
                    .custom
                    .get_or_insert_default()
                    .insert(one.name, Thousandths(one.milli));
            }
        }
    }
    Instances::Scaled(Scaled {
        min: Some(scaling.min),
        max: Some(scaling.max),
        up_delay: time(scaling.up_delay_ms),
        down_delay: time(scaling.down_delay_ms),
        window: time(scaling.window_ms),
        target,
    })
}

fn update(update: Update) -> Result<v1::Update, FieldError> {
    if update.max_unavailable == Some(0) && update.max_surge.unwrap_or(0) == 0 {
        let text = "must be at least 1 if max_surge is 0, or no instance can be replaced";
        return Err(FieldError::new("update.max_unavailable", text));
    }
    let mode = match update.mode {
        None | Some(Mode::Rolling) => v1::Mode::Rolling,
        Some(Mode::BlueGreen) => v1::Mode::BlueGreen,
    };
    Ok(v1::Update {
        mode: mode.into(),
        max_unavailable: update.max_unavailable.unwrap_or_default(),
        max_surge: update.max_surge.unwrap_or_default(),
        max_failures: update.max_failures,
        bake_ms: update.bake.map(|time| time.0),
        keep_failed: update.keep_failed.unwrap_or_default(),
        canary: update.canary.map(|canary| v1::Canary {
            instances: canary.instances.unwrap_or_default(),
            traffic_percent: canary.traffic.unwrap_or_default(),
            promote_after_ms: ms(canary.promote_after),
        }),
        rollback_data: update.rollback_data.unwrap_or_default(),
        max_shards: update.max_shards.unwrap_or_default(),
    })
}

impl Update {
    fn from_spec(update: &v1::Update) -> Update {
        Update {
            mode: Some(match update.mode() {
                v1::Mode::Rolling => Mode::Rolling,
                v1::Mode::BlueGreen => Mode::BlueGreen,
            }),
            max_unavailable: Some(update.max_unavailable),
            max_surge: Some(update.max_surge),
            max_failures: update.max_failures,
            bake: update.bake_ms.map(Millis),
            keep_failed: some(update.keep_failed),
            canary: update.canary.map(|canary| Canary {
                instances: Some(canary.instances.max(1)),
                traffic: some(canary.traffic_percent),
                promote_after: time(canary.promote_after_ms),
            }),
            rollback_data: some(update.rollback_data),
            max_shards: some(update.max_shards),
            ..Update::default()
        }
    }
}

fn traffic(traffic: Traffic, listeners: Vec<v1::Listener>) -> v1::Traffic {
    v1::Traffic {
        listeners,
        component: String::new(),
        balance: traffic.balance.into(),
        affinity: traffic.affinity.unwrap_or_default(),
        port: traffic.port.unwrap_or_default(),
        listen: traffic.listen.unwrap_or_default(),
        host_names: traffic
            .host_names
            .iter()
            .flatten()
            .map(|name| name.to_ascii_lowercase())
            .collect(),
        certificate: traffic.certificate.unwrap_or_default(),
        drain_ms: traffic.drain.map(|time| time.0),
        held: traffic.queue_size.unwrap_or_default(),
        held_ms: ms(traffic.queue_timeout),
        weight: traffic.weight.unwrap_or_default(),
        journal: traffic.journal.map(|journal| v1::Journal {
            header: journal.header.unwrap_or_default(),
            requests: journal.requests.unwrap_or_default(),
            bytes: journal.bytes.unwrap_or_default().0,
            keep_ms: ms(journal.keep),
        }),
    }
}

impl Traffic {
    fn from_spec(traffic: v1::Traffic) -> Traffic {
        Traffic {
            balance: traffic.balance(),
            port: some(traffic.port),
            listen: some(traffic.listen),
            host_names: some(traffic.host_names),
            certificate: some(traffic.certificate),
            affinity: some(traffic.affinity),
            drain: traffic.drain_ms.map(Millis),
            queue_size: some(traffic.held),
            queue_timeout: time(traffic.held_ms),
            weight: some(traffic.weight),
            journal: traffic.journal.map(|journal| Journal {
                header: some(journal.header),
                requests: some(journal.requests),
                bytes: some(Size(journal.bytes)),
                keep: time(journal.keep_ms),
            }),
        }
    }
}

fn windows(field: &str, windows: &[Window]) -> Result<Vec<v1::Window>, FieldError> {
    let mut all = Vec::new();
    for (index, window) in windows.iter().enumerate() {
        let minutes = window.minutes();
        all.extend(minutes.map_err(|text| FieldError::new(&format!("{field}[{index}]"), text))?);
    }
    Ok(all)
}

fn schedule(all: &[Scheduled]) -> Result<Vec<v1::ScalingSchedule>, FieldError> {
    let schedules = all.iter().enumerate().map(|(index, candidate)| {
        let schedule = candidate.schedule();
        schedule.map_err(|text| FieldError::new(&format!("schedule[{index}]"), text))
    });
    schedules.collect()
}
