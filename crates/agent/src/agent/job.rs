//! Background jobs that call drivers. Each yields the instance's new state, or an error if the outcome is
//! unknown.

mod sandbox;

use std::fs;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use proto::driver::driver_server::Driver;
use proto::driver::{Container, LaunchRequest, Mount, Process, StopRequest};
use proto::v1::{ArchiveFile, Launch};
use tokio::sync::{Semaphore, watch};
use tonic::{Request, Response};
use types::limits::HOST_LAUNCHES;

use super::admission::Denial;
use super::context::InstanceContext;
use super::driver_set::{DriverSet, describe_status};
use super::events::LOG_TARGET;
use super::host::LocalHost;
use super::observations::Observations;
use super::state::InstanceView;
use super::{InstanceKey, RETRY_DELAY};
use crate::access::while_running;
use crate::backup::archive::{InstanceDirectory, flush_spool, upload_spool};
use crate::disk::{self, PrepareError};
use crate::drivers;
use crate::expand::expand_command;
use crate::group::files;
use crate::group::hooks::create_owned_directory;
use crate::sandbox::Sandbox;
use crate::secrets;
use crate::step::{ObservedState, Step};

/// Grace period for stopping an instance that has no assignment.
const STOP_GRACE_MS: u64 = 10_000;

/// The name under which a container reaches its host's load balancer.
const LOAD_BALANCER_NAME: &str = "lb.holdfast";

/// An in-flight step.
pub type Job = Pin<Box<dyn Future<Output = Result<ObservedState, String>> + Send>>;

/// Builds the jobs that launch and stop instances, and limits how many launch at once.
pub struct StepRunner {
    host: Arc<LocalHost>,
    launches: Arc<Semaphore>,
}

impl StepRunner {
    pub fn new(host: Arc<LocalHost>) -> StepRunner {
        StepRunner {
            host,
            launches: Arc::new(Semaphore::new(HOST_LAUNCHES)),
        }
    }

    /// Prepares the instance's directories and files, and launches the assigned start.
    pub fn launch(&self, drivers: &DriverSet, instance: InstanceView<'_>, context: InstanceContext) -> Job {
        let start = instance.start();
        let request = launch_request(drivers, instance, &context);
        if let Some(driver) = drivers.sandbox_driver(&instance.record.driver) {
            return self.launch_in_sandbox(driver, instance, context, request);
        }
        let driver = find_driver(drivers, instance);
        let driver_name = instance.record.driver.clone();
        let launches = self.launches.clone();
        let blocking = self.host.env.blocking;
        let leftovers = self.kill_commands(instance);
        let restore = context.volume_task(&self.host, instance, "load");
        Box::pin(async move {
            // A hook of the previous start must not act on this one.
            leftovers.await;
            if let Some(task) = restore
                && let Err(error) = task.restore().await
            {
                return Ok(Denial::from(&PrepareError::Failed(error)).outcome(start));
            }
            let _permit = launches.acquire_owned().await;
            let prepared = blocking
                .run(move || prepare_host(&context, &driver_name))
                .await
                .flatten();
            let prepared =
                prepared.map_err(|error| format!("cannot create the instance's files: {error}"))?;
            if let Err(error) = prepared {
                return Ok(Denial::from(&error).outcome(start));
            }
            let process = driver?
                .launch(Request::new(request))
                .await
                .map_err(describe_status)?;
            parse_response(process)
        })
    }

    /// Stops the instance. With `forget`, the driver also deletes its record of it.
    pub fn stop(
        &self,
        drivers: &DriverSet,
        instance: InstanceView<'_>,
        sandbox: Option<Arc<Sandbox>>,
        forget: bool,
    ) -> Job {
        let last = instance.observed().start().unwrap_or(instance.start());
        let (call, start) = drivers.call(instance.key, last, "stop");
        let request = StopRequest {
            call,
            start,
            grace_ms: instance
                .record
                .launch()
                .map_or(STOP_GRACE_MS, |launch| launch.stop_grace_ms),
            forget,
        };
        let driver = find_driver(drivers, instance);
        let leftovers = self.kill_commands(instance);
        let is_reachable = sandbox.is_some() || drivers.sandbox_driver(&instance.record.driver).is_none();
        let spool = self.spool(instance, sandbox).filter(|_| is_reachable);
        Box::pin(async move {
            let driver = driver?;
            let stopped = driver.stop(Request::new(request));
            // A sandbox waits for its spool to be emptied, and is out of reach afterwards.
            let inside = spool.clone().filter(|(spool, _)| spool.sandbox.is_some());
            let uploads = async {
                if let Some((spool, group)) = inside {
                    upload_spool(spool, group, watch::Sender::default()).await;
                }
            };
            while_running(stopped, uploads).await.map_err(describe_status)?;
            leftovers.await;
            if let Some((spool, group)) = spool.filter(|(spool, _)| spool.sandbox.is_none()) {
                flush_spool(spool, group).await;
            }
            Ok(if forget {
                ObservedState::Absent
            } else {
                ObservedState::Finished {
                    start: last,
                    has_run: true,
                    text: "stopped by the agent".to_owned(),
                }
            })
        })
    }

    /// Records the outcome of a job.
    pub fn finish(
        &self,
        observations: &mut Observations,
        key: InstanceKey,
        step: Step,
        outcome: Result<ObservedState, String>,
    ) {
        let monitor = &self.host.monitor;
        match outcome {
            Ok(observed @ ObservedState::Prepared(_)) => {
                // The sandbox's address comes with the next poll.
                let delay = self.host.config.poll_interval / 4;
                observations.finish_step(key, step, observed, Some(delay));
            }
            Ok(observed) => {
                monitor.launches.inc_by(u64::from(step == Step::Launch));
                observations.finish_step(key, step, observed, None);
            }
            Err(error) => {
                let (space, id) = key;
                monitor.step_failures.inc();
                tracing::warn!(target: LOG_TARGET, space, instance = id, ?step, error, "step failed; retrying");
                observations.finish_step(key, step, ObservedState::Unknown, Some(RETRY_DELAY));
            }
        }
    }

    /// Waits until no launch is in flight.
    pub async fn wait_for_launches(&self) {
        drop(self.launches.acquire_many(HOST_LAUNCHES as u32).await);
    }

    /// Returns the spool of an instance that archives, and its group.
    fn spool(
        &self,
        instance: InstanceView<'_>,
        sandbox: Option<Arc<Sandbox>>,
    ) -> Option<(InstanceDirectory, ArchiveFile)> {
        let InstanceView {
            key, service, record, ..
        } = instance;
        let group = record
            .assignment
            .as_ref()?
            .group
            .as_ref()
            .filter(|group| group.archives)?;
        let paths = sandbox.as_ref().map_or_else(
            || self.host.store.paths(key.0, instance.directory()),
            |sandbox| sandbox.paths(),
        );
        let [tag, _] = self.host.command_tags(key);
        let spool = InstanceDirectory {
            transfer: self.host.transfer.clone(),
            path: paths.spool(),
            sandbox: sandbox.map(|sandbox| (sandbox, tag)),
        };
        let file = ArchiveFile {
            namespace: service.namespace.clone(),
            service: service.name.clone(),
            space: key.0,
            component: group.component.clone(),
            shard: group.shard,
            generation: group.archive_generation,
            ..ArchiveFile::default()
        };
        Some((spool, file))
    }

    /// Kills what is left of an instance's hooks and role probes.
    fn kill_commands(&self, instance: InstanceView<'_>) -> impl Future<Output = ()> + use<> {
        let runner = self.host.runner.clone();
        let tags = instance
            .record
            .has_commands
            .then(|| self.host.command_tags(instance.key));
        async move {
            for tag in tags.into_iter().flatten() {
                runner.kill_tagged(tag).await;
            }
        }
    }
}

fn find_driver(drivers: &DriverSet, instance: InstanceView<'_>) -> Result<Arc<dyn Driver>, String> {
    let name = &instance.record.driver;
    drivers
        .get(name)
        .ok_or_else(|| format!("driver {name:?} is no longer configured"))
}

fn launch_request(
    drivers: &DriverSet,
    instance: InstanceView<'_>,
    context: &InstanceContext,
) -> LaunchRequest {
    let launch = instance.record.launch().cloned().unwrap_or_default();
    let (call, start) = drivers.call(instance.key, instance.start(), "launch");
    let paths = &context.inner_paths;
    let limits = launch.limits.unwrap_or_default();
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let group = context.group.as_ref().map(|_| text(&paths.group()));
    let secrets_dir = paths.secrets.clone().unwrap_or_default();
    let secret_files = launch.secrets.iter().filter(|secret| secret.file);
    let secret_files: Vec<String> = secret_files
        .map(|secret| text(&secrets::file_path(&secrets_dir, secret)))
        .collect();
    let values = (!secret_files.is_empty()).then(|| text(&secrets_dir.join(secrets::VALUES)));
    // A template's directory can have links into those of earlier templates.
    let templates = paths.shared.parent().filter(|_| paths.shared != paths.cache);
    let container = container_options(&launch, instance, context);
    // Other drivers have defaults of their own, and a container's user is not one of the host's.
    let is_host_user = !context.user.is_empty() && (launch.driver == "exec" || !launch.user.is_empty());
    LaunchRequest {
        namespace: instance.service.namespace.clone(),
        service: instance.service.name.clone(),
        is_task: instance
            .record
            .assignment
            .as_ref()
            .is_some_and(|order| order.run != 0),
        container,
        call,
        start,
        command: expand_command(&launch.command, &context.environment),
        environment: context.environment.clone(),
        directory: if launch.directory.is_empty() {
            text(&paths.data())
        } else {
            launch.directory
        },
        home: text(&context.paths.home),
        settings: crate::docker::with_volume_rule(
            launch.settings,
            launch.resolved_image.is_some_and(|image| image.refuses_volumes),
        ),
        cpu_milli: launch.cpu_milli,
        memory_bytes: launch.memory_bytes,
        data: text(&paths.data()),
        ports: instance.record.ports.clone(),
        user: if is_host_user {
            context.user.clone()
        } else {
            launch.user
        },
        cpu_limit_milli: limits.cpu_milli,
        memory_limit_bytes: limits.memory_bytes,
        stop_signal: launch.stop_signal,
        mounts: [text(&paths.cache)]
            .into_iter()
            .chain(templates.map(text))
            .chain(group)
            .chain(values)
            .collect(),
        secret_files,
    }
}

fn container_options(
    launch: &Launch,
    instance: InstanceView<'_>,
    context: &InstanceContext,
) -> Option<Container> {
    let registry_credentials = context.secrets.values.registry_credentials();
    let Some(options) = launch.container.clone() else {
        return (!registry_credentials.is_empty()).then(|| Container {
            registry_credentials,
            ..Container::default()
        });
    };
    let mounts = options.mounts.into_iter().map(|mount| Mount {
        host: mount.host,
        path: mount.path,
        writable: mount.writable,
    });
    let namespace = &instance.service.namespace;
    let names = options
        .services
        .into_iter()
        .flat_map(|name| [format!("{name}.{namespace}.holdfast"), name]);
    Some(Container {
        entrypoint: expand_command(&options.entrypoint, &context.environment),
        shared_memory_bytes: options.shared_memory_bytes,
        mounts: mounts.collect(),
        host_network: options.host_network,
        host_aliases: names.chain([LOAD_BALANCER_NAME.to_owned()]).collect(),
        registry_credentials,
        exchange: context
            .group
            .as_ref()
            .map(|_| context.paths.exchange().to_string_lossy().into_owned())
            .unwrap_or_default(),
    })
}

/// Like [`prepare_files`] for an instance that runs on this host, whose start a full disk ends.
fn prepare_host(context: &InstanceContext, driver: &str) -> io::Result<Result<(), PrepareError>> {
    if let Err(error) = disk::require_space(&context.paths.data(), 0) {
        return Ok(Err(error));
    }
    if driver == "docker" && context.group.is_some() {
        fs::create_dir_all(context.paths.exchange())?;
        crate::privacy::set_mode(&context.paths.exchange(), 0o711)?;
    }
    let prepared = prepare_files(context);
    if let Err(error) = crate::privacy::protect_home(&context.paths.home, driver) {
        tracing::warn!(instance = context.name, %error, "failed to make the instance's directory private");
    }
    match prepared {
        Err(error) if disk::is_full_error(&error) => Ok(Err(error.into())),
        prepared => Ok(prepared?.map_err(PrepareError::Failed)),
    }
}

/// Creates what a start expects on disk. An I/O error is retried. The inner error fails the start.
fn prepare_files(context: &InstanceContext) -> io::Result<Result<(), String>> {
    fs::create_dir_all(context.paths.data())?;
    context.write_secrets()?;
    if let Some(input) = &context.group
        && let Some(error) = files::create(&context.paths.group(), input)?.error
    {
        return Ok(Err(error));
    }
    fs::create_dir_all(&context.paths.cache)?;
    // If the user is unknown or out of reach, the driver says so. It may also have users of its own.
    let _ = create_owned_directory(&context.paths.cache, &context.user);
    Ok(Ok(()))
}

/// Returns the state in a driver's response to a launch.
fn parse_response(response: Response<Process>) -> Result<ObservedState, String> {
    let parsed = drivers::parse_process(response.into_inner());
    parsed
        .map(|(_, observed)| observed)
        .ok_or_else(|| "the driver's launch response has no start id".to_owned())
}
