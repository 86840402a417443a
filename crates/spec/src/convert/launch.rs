//! Conversions of the fields that say what an instance runs: the program, its probe and its overrides.

use super::{ms, some, time};
use crate::FieldError;
use crate::file::{Container, File, OnDisconnect, Ordered, Origin, Override, Readiness, Resources, Secret};
use crate::units::{Cpus, Millis, Size};
use holdfast_api::v1;
use holdfast_api::v1::probe::Ask as ProbeAction;
use holdfast_api::v1::{ExecAsk as ExecProbe, HttpAsk as HttpProbe};

impl File {
    /// Converts the fields that belong to the launch, and removes them.
    pub(super) fn take_launch(&mut self) -> Result<v1::Launch, FieldError> {
        self.expand_image()?;
        if self.setup.is_none() && self.setup_timeout.is_some() {
            return Err(FieldError::new("setup_timeout", "requires `setup`"));
        }
        let (cpu_milli, memory_bytes) = amounts(self.resources.take());
        let limits = some(amounts(self.limits.take()));
        let ports = self.ports.take().unwrap_or_default().0.into_iter();
        let secrets = self.secrets.take().unwrap_or_default().into_iter();
        let artifacts = self.artifacts.take().unwrap_or_default().into_iter();
        // Spelling out the default must not replace the instances.
        let stop_signal = self.stop_signal.take().filter(|signal| signal != "SIGTERM");
        let mut launch = v1::Launch {
            container: None,
            resolved_image: None,
            artifacts: artifacts.map(Into::into).collect(),
            origin: self
                .origin
                .take()
                .map(|Origin { recipe, version }| v1::RecipeOrigin { recipe, version }),
            on_disconnect: self.on_disconnect.take().map(|lease| v1::OnDisconnect {
                stop_after_ms: lease.stop_after.0,
            }),
            driver: self.driver.take().unwrap_or_default(),
            command: self.command.take().unwrap_or_default(),
            environment: self.environment.take().unwrap_or_default(),
            directory: self.directory.take().unwrap_or_default(),
            ports: ports.map(|(name, port)| v1::Port { name, port }).collect(),
            settings: self.settings.take().unwrap_or_default(),
            probe: self.readiness.take().map(probe).transpose()?,
            cpu_milli,
            memory_bytes,
            stop_grace_ms: ms(self.stop_grace),
            setup: self.setup.take().map(|command| v1::Setup {
                command,
                timeout_ms: ms(self.setup_timeout),
            }),
            stop_signal: stop_signal.unwrap_or_default(),
            user: self.user.take().unwrap_or_default(),
            tls: self.tls.take().unwrap_or_default(),
            limits: limits.map(|(cpu_milli, memory_bytes)| v1::ResourceLimits {
                cpu_milli,
                memory_bytes,
            }),
            devices: self.devices.take().unwrap_or_default(),
            kubernetes: self.kubernetes.take().map(Into::into),
            secrets: secrets
                .map(|(variable, secret)| secret.into_api(variable))
                .collect(),
        };
        if let Some(container) = self.container.take() {
            container.add_to(&mut launch);
        }
        Ok(launch)
    }

    /// Replaces `image` by the driver and the setting that it stands for.
    fn expand_image(&mut self) -> Result<(), FieldError> {
        let Some(image) = self.image.take() else {
            return Ok(());
        };
        if self.driver.get_or_insert_with(|| "docker".to_owned()) == "exec" {
            let text = "the `exec` driver runs no images; omit `driver`";
            return Err(FieldError::new("image", text));
        }
        match self
            .settings
            .get_or_insert_default()
            .insert("image".to_owned(), image)
        {
            Some(_) => Err(FieldError::new("image", "set either this or `settings.image`")),
            None => Ok(()),
        }
    }

    pub(super) fn with_launch(self, mut launch: v1::Launch) -> File {
        let container = Container::take_from(&mut launch);
        let ports = launch.ports.into_iter().map(|port| (port.name, port.port));
        let setup = launch.setup.unwrap_or_default();
        let limits = launch.limits.unwrap_or_default();
        File {
            container,
            driver: some(launch.driver),
            origin: launch
                .origin
                .map(|v1::RecipeOrigin { recipe, version }| Origin { recipe, version }),
            command: some(launch.command),
            directory: some(launch.directory),
            stop_grace: time(launch.stop_grace_ms),
            stop_signal: some(launch.stop_signal),
            user: some(launch.user),
            tls: some(launch.tls),
            setup: some(setup.command),
            setup_timeout: time(setup.timeout_ms),
            artifacts: some(launch.artifacts.into_iter().map(Into::into).collect()),
            on_disconnect: launch.on_disconnect.map(|lease| OnDisconnect {
                stop_after: Millis(lease.stop_after_ms),
            }),
            environment: some(launch.environment),
            secrets: some(launch.secrets.into_iter().map(Secret::from_api).collect()),
            ports: some(Ordered(ports.collect())),
            settings: some(launch.settings),
            resources: resources(launch.cpu_milli, launch.memory_bytes),
            limits: resources(limits.cpu_milli, limits.memory_bytes),
            devices: some(launch.devices),
            kubernetes: launch.kubernetes.map(Into::into),
            readiness: launch.probe.map(Readiness::from_spec),
            ..self
        }
    }
}

/// Returns the thousandths of a CPU and the bytes of memory.
fn amounts(resources: Option<Resources>) -> (u64, u64) {
    let Resources { cpu, memory } = resources.unwrap_or_default();
    (cpu.unwrap_or_default().0, memory.unwrap_or_default().0)
}

fn resources(cpu_milli: u64, memory_bytes: u64) -> Option<Resources> {
    some(Resources {
        cpu: some(Cpus(cpu_milli)),
        memory: some(Size(memory_bytes)),
    })
}

impl From<Override> for v1::InstanceOverride {
    fn from(one: Override) -> v1::InstanceOverride {
        let (cpu_milli, memory_bytes) = amounts(one.resources);
        v1::InstanceOverride {
            ordinals: one.ordinals,
            command: one.command.unwrap_or_default(),
            environment: one.environment.unwrap_or_default(),
            cpu_milli,
            memory_bytes,
            labels: one.labels.unwrap_or_default(),
        }
    }
}

impl From<v1::InstanceOverride> for Override {
    fn from(one: v1::InstanceOverride) -> Override {
        Override {
            ordinals: one.ordinals,
            command: some(one.command),
            environment: some(one.environment),
            resources: resources(one.cpu_milli, one.memory_bytes),
            labels: some(one.labels),
        }
    }
}

fn probe(readiness: Readiness) -> Result<v1::Probe, FieldError> {
    let http_options = some(v1::HttpOptions {
        method: readiness.method.unwrap_or_default().to_ascii_uppercase(),
        headers: readiness.headers.unwrap_or_default(),
        body: readiness.body.unwrap_or_default(),
    });
    if http_options.is_some() && readiness.http.is_none() {
        let text = "method, headers and body require http = \"/path\"";
        return Err(FieldError::new("readiness", text));
    }
    let port = readiness.port.unwrap_or_default();
    let check = match (readiness.http, readiness.tcp.unwrap_or_default(), readiness.exec) {
        (Some(path), false, None) => ProbeAction::Http(HttpProbe { port, path }),
        (None, true, None) => ProbeAction::Tcp(port),
        (None, false, Some(_)) if !port.is_empty() => {
            return Err(FieldError::new(
                "readiness.port",
                "applies only to http and tcp probes",
            ));
        }
        (None, false, Some(command)) => ProbeAction::Exec(ExecProbe { command }),
        _ => {
            return Err(FieldError::new(
                "readiness",
                "set exactly one of http = \"/path\", tcp = true or exec = [...]",
            ));
        }
    };
    Ok(v1::Probe {
        ask: Some(check),
        initial_delay_ms: ms(readiness.initial_delay),
        period_ms: ms(readiness.period),
        timeout_ms: ms(readiness.timeout),
        successes: readiness.successes.unwrap_or_default(),
        failures: readiness.failures.unwrap_or_default(),
        deadline_ms: ms(readiness.deadline),
        patience_ms: ms(readiness.unready_timeout),
        http_options,
    })
}

impl Readiness {
    fn from_spec(probe: v1::Probe) -> Readiness {
        let (http, tcp, exec, port) = match probe.ask {
            None => (None, None, None, String::new()),
            Some(ProbeAction::Http(check)) => (Some(check.path), None, None, check.port),
            Some(ProbeAction::Tcp(port)) => (None, Some(true), None, port),
            Some(ProbeAction::Exec(check)) => (None, None, Some(check.command), String::new()),
        };
        let options = probe.http_options.unwrap_or_default();
        Readiness {
            http,
            method: some(options.method),
            headers: some(options.headers),
            body: some(options.body),
            tcp,
            exec,
            port: some(port),
            initial_delay: time(probe.initial_delay_ms),
            period: time(probe.period_ms),
            timeout: time(probe.timeout_ms),
            successes: some(probe.successes),
            failures: some(probe.failures),
            deadline: time(probe.deadline_ms),
            unready_timeout: time(probe.patience_ms),
        }
    }
}
