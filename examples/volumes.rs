//! An external controller that stores its state in Holdfast. It keeps one volume (here, a directory) for each
//! desired instance of a service. It can be killed at any point, restarted or run next to a standby: each
//! volume is created exactly once and none is leaked.
//!
//! ```text
//! holdfast service apply examples/services/volumes.toml
//! example-volumes 127.0.0.1:2379 /tmp/volumes &
//! holdfast service scale volumes 5
//! ```
//!
//! The controller records each external side effect as an operation before performing it. After a crash, the
//! next owner finds the unfinished operation and repeats it, which is safe because the side effects are
//! idempotent.

use std::error::Error;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use holdfast_client::{Client, Credentials, Options, ServiceName, v1};

/// How long the ownership claim lasts without renewal.
const TTL_MS: u64 = 5000;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// An external system that knows nothing of Holdfast. It creates and removes volumes and logs each change.
struct VolumeStore {
    directory: PathBuf,
}

impl VolumeStore {
    /// Creates a volume unless it exists.
    fn create(&self, name: &str) -> std::io::Result<()> {
        match std::fs::create_dir(self.directory.join(name)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            result => result.and_then(|()| self.log("made", name)),
        }
    }

    /// Removes a volume if it exists.
    fn remove(&self, name: &str) -> std::io::Result<()> {
        match std::fs::remove_dir_all(self.directory.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.and_then(|()| self.log("removed", name)),
        }
    }

    fn log(&self, action: &str, name: &str) -> std::io::Result<()> {
        let list = self.directory.join("list");
        let mut list = std::fs::File::options().create(true).append(true).open(list)?;
        writeln!(list, "{action} {name}")
    }
}

struct Controller {
    cluster: Client,
    service: ServiceName,
    volumes: VolumeStore,
    /// The fencing token of our claim. The cluster rejects our writes once another controller has taken over.
    epoch: u64,
}

impl Controller {
    /// Performs one reconciliation step. Returns `false` if the service is already in its desired state.
    async fn reconcile(&self, view: &v1::ServiceView) -> Result<bool> {
        // First finish any operation in progress, which a crashed owner may have left behind.
        let open = |operation: &&v1::Operation| operation.state() == v1::OperationState::OperationRunning;
        if let Some(operation) = view.operations.iter().find(open) {
            self.finish(view, operation).await?;
            return Ok(true);
        }
        let service = view.service.as_ref().ok_or("missing service record")?;
        let scaling = view.spec.as_ref().and_then(|spec| spec.scaling.as_ref());
        let desired = service.scaled.or(scaling.map(|scaling| scaling.min)).unwrap_or(0);
        let desired = if service.desired() == v1::Desired::Deleted {
            0
        } else {
            desired
        };
        let exists = |ordinal: &u32| view.instances.iter().any(|instance| instance.ordinal == *ordinal);
        let missing = (0..desired).find(|ordinal| !exists(ordinal));
        let surplus = view.instances.iter().find(|instance| instance.ordinal >= desired);
        let (kind, ordinal) = match (missing, surplus) {
            (Some(ordinal), _) => ("make", ordinal),
            (None, Some(instance)) => ("remove", instance.ordinal),
            (None, None) => return Ok(false),
        };
        let last = service.last.as_ref().map_or(0, |last| last.operation);
        let request = v1::BeginOperationRequest {
            namespace: self.service.namespace.clone(),
            name: self.service.name.clone(),
            epoch: self.epoch,
            kind: kind.to_owned(),
            // The idempotency key makes a retry return the same operation.
            token: format!("{kind} {ordinal} after {last}"),
            target: ordinal.to_string(),
            ..Default::default()
        };
        self.cluster.begin_operation(request).await?;
        crash_point("begun");
        Ok(true)
    }

    async fn finish(&self, view: &v1::ServiceView, operation: &v1::Operation) -> Result<()> {
        let ordinal: u32 = operation.target.parse()?;
        let name = format!("volume-{ordinal}");
        let existing = view.instances.iter().find(|instance| instance.ordinal == ordinal);
        let service = view.service.as_ref().ok_or("missing service record")?;
        let mut step = v1::Step {
            epoch: self.epoch,
            generation: service.generation,
            ..Default::default()
        };
        match (operation.kind.as_str(), existing) {
            ("make", None) => {
                self.volumes.create(&name)?;
                step.instances.push(v1::Instance {
                    ordinal,
                    version: service.version,
                    text: name,
                    ..Default::default()
                });
            }
            ("remove", Some(instance)) => {
                self.volumes.remove(&name)?;
                step.removed.push(instance.id);
            }
            _ => {}
        }
        crash_point("done");
        // Record the instance change and the end of the operation atomically.
        step.operations.push(v1::Operation {
            state: v1::OperationState::OperationDone.into(),
            ..operation.clone()
        });
        self.cluster.step_service(&self.service, step).await?;
        crash_point("written");
        Ok(())
    }
}

/// Aborts the process if `KILLED_AT` names this point, so that a test can check crash recovery.
fn crash_point(point: &str) {
    if std::env::var("KILLED_AT").is_ok_and(|target| target == point) {
        std::process::abort();
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, directory] = &arguments[..] else {
        return Err("usage: example-volumes HOST:PORT[,HOST:PORT...] DIRECTORY".into());
    };
    std::fs::create_dir_all(directory)?;
    let cluster =
        Client::with_credentials(endpoints.split(','), Options::default(), Credentials::from_env())?;
    let service = ServiceName::new("default", "volumes");
    // A controller that restarts under the same name need not wait for its previous claim to expire.
    let owner = std::env::var("NAME").unwrap_or_else(|_| format!("process {}", std::process::id()));
    let mut controller = Controller {
        volumes: VolumeStore {
            directory: Path::new(directory).to_owned(),
        },
        cluster,
        service,
        epoch: 0,
    };
    loop {
        let claimed = controller
            .cluster
            .claim_service(&controller.service, &owner, TTL_MS)
            .await;
        match claimed {
            Ok(epoch) => controller.epoch = epoch,
            // Another controller holds the claim. Stand by until it expires.
            Err(error) if error.kind == holdfast_client::ErrorKind::Refused => {
                tokio::time::sleep(std::time::Duration::from_millis(TTL_MS / 10)).await;
                continue;
            }
            Err(error) if error.kind == holdfast_client::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        let view = controller.cluster.service(&controller.service).await?;
        if !controller.reconcile(&view).await? {
            let service = view.service.as_ref().ok_or("missing service record")?;
            if service.desired() == v1::Desired::Deleted {
                // All volumes are removed. The cluster finishes the deletion once our claim expires.
                return Ok(());
            }
            tokio::time::sleep(std::time::Duration::from_millis(TTL_MS / 10)).await;
        }
    }
}
