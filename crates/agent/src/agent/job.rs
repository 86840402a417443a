//! Background jobs that call drivers. Each yields the instance's new state, or an error if the outcome is
//! unknown.

use std::fs;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use proto::driver::driver_server::Driver;
use proto::driver::{Call, LaunchRequest, Process, Start as DriverStart, StopRequest};
use proto::v1::ArchiveFile;
use tonic::{Request, Response, Status};

use super::admission::Denial;
use super::context::InstanceContext;
use super::{Agent, InstanceKey};
use crate::backup::archive::{InstanceDirectory, flush_spool};
use crate::disk::{self, PrepareError};
use crate::drivers;
use crate::expand::expand_command;
use crate::group::files;
use crate::group::hooks::create_owned_directory;
use crate::secrets;
use crate::service::Instance;
use crate::start::StartId;
use crate::step::ObservedState;

/// Grace period for stopping an instance that has no assignment.
const STOP_GRACE_MS: u64 = 10_000;

/// An in-flight step.
pub type Job = Pin<Box<dyn Future<Output = Result<ObservedState, String>> + Send>>;

impl Agent {
    pub(super) fn call(
        &self,
        (space, id): InstanceKey,
        start: StartId,
        operation: &str,
    ) -> (Option<Call>, Option<DriverStart>) {
        let call = Call {
            operation: format!("{operation}-{space}-{id}-{start}"),
            epoch: self.epoch,
        };
        let number = DriverStart {
            space,
            instance: id,
            number: start.0,
        };
        (Some(call), Some(number))
    }

    /// Prepares the instance's directories and files, and launches the assigned start.
    pub(super) fn launch(&self, key: InstanceKey, instance: &Instance) -> Job {
        let context = self.context(key, instance);
        let start = StartId(instance.start);
        let request = self.launch_request(key, instance, &context);
        if let Some(driver) = self.sandbox_driver(&instance.driver) {
            return self.launch_in_sandbox(driver, key, instance, context, request);
        }
        let driver = self.driver(instance);
        let driver_name = instance.driver.clone();
        let launches = self.launches.clone();
        let blocking = self.env.blocking;
        let leftovers = self.kill_commands(key, instance);
        Box::pin(async move {
            // A hook of the previous start must not act on this one.
            leftovers.await;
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

    fn launch_request(
        &self,
        key: InstanceKey,
        instance: &Instance,
        context: &InstanceContext,
    ) -> LaunchRequest {
        let launch = instance.launch().cloned().unwrap_or_default();
        let (call, start) = self.call(key, StartId(instance.start), "launch");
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
        LaunchRequest {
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
            settings: launch.settings,
            cpu_milli: launch.cpu_milli,
            memory_bytes: launch.memory_bytes,
            data: text(&paths.data()),
            ports: instance.ports.clone(),
            user: launch.user,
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

    /// Stops the instance. With `forget`, the driver also deletes its record of it.
    pub(super) fn stop(
        &self,
        key: InstanceKey,
        instance: &Instance,
        observed: ObservedState,
        forget: bool,
    ) -> Job {
        let last = observed.start().unwrap_or(StartId(instance.start));
        let (call, start) = self.call(key, last, "stop");
        let request = StopRequest {
            call,
            start,
            grace_ms: instance
                .launch()
                .map_or(STOP_GRACE_MS, |launch| launch.stop_grace_ms),
            forget,
        };
        let driver = self.driver(instance);
        let leftovers = self.kill_commands(key, instance);
        let archived = self.flush_archive(key, instance);
        Box::pin(async move {
            driver?
                .stop(Request::new(request))
                .await
                .map_err(describe_status)?;
            leftovers.await;
            archived.await;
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

    /// Uploads what an instance has spooled up to its exit. The files of a sandbox are out of reach by then.
    fn flush_archive(&self, key: InstanceKey, instance: &Instance) -> impl Future<Output = ()> + use<> {
        let group = instance
            .assignment
            .as_ref()
            .and_then(|order| order.group.as_ref());
        let group = group.filter(|group| group.archives && self.sandbox_driver(&instance.driver).is_none());
        let flush = group.zip(self.services.get(&key.0)).map(|(group, service)| {
            let spool = InstanceDirectory {
                transfer: self.transfer.clone(),
                path: self.context(key, instance).paths.spool(),
                sandbox: None,
            };
            let file = ArchiveFile {
                namespace: service.namespace.clone(),
                service: service.name.clone(),
                space: key.0,
                component: group.component.clone(),
                shard: group.shard,
                ..ArchiveFile::default()
            };
            flush_spool(spool, file)
        });
        async move {
            if let Some(flush) = flush {
                flush.await;
            }
        }
    }

    /// Kills what is left of an instance's hooks and role probes.
    fn kill_commands(&self, key: InstanceKey, instance: &Instance) -> impl Future<Output = ()> + use<> {
        let runner = self.runner.clone();
        let tags = instance.has_commands.then(|| self.command_tags(key));
        async move {
            for tag in tags.into_iter().flatten() {
                runner.kill_tagged(tag).await;
            }
        }
    }

    fn driver(&self, instance: &Instance) -> Result<Arc<dyn Driver>, String> {
        let driver = self.drivers.get(&instance.driver).cloned();
        driver.ok_or_else(|| format!("driver {:?} is no longer configured", instance.driver))
    }
}

/// Like [`prepare_files`] for an instance that runs on this host, whose start a full disk ends.
fn prepare_host(context: &InstanceContext, driver: &str) -> io::Result<Result<(), PrepareError>> {
    if let Err(error) = disk::require_space(&context.paths.data(), 0) {
        return Ok(Err(error));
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
pub fn prepare_files(context: &InstanceContext) -> io::Result<Result<(), String>> {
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
pub fn parse_response(response: Response<Process>) -> Result<ObservedState, String> {
    let parsed = drivers::parse_process(response.into_inner());
    parsed
        .map(|(_, observed)| observed)
        .ok_or_else(|| "the driver's launch response has no start id".to_owned())
}

pub fn describe_status(status: Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
