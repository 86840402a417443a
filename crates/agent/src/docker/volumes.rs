//! Keeps what a container stores in its image's `VOLUME`s.
//!
//! The engine would give each an anonymous volume, which is removed with the container. So each is a bind mount of a directory
//! within the instance's data:
//!
//! ```text
//! DATA/.image-volumes/%2Fvar%2Flib%2Fdb/files    mounted at /var/lib/db
//! ```
//!
//! A volume that contains `settings.data` is kept in the instance's home instead, beside `DATA`, because programs such as `initdb`
//! need that directory empty.
//!
//! That directory begins as a copy of an anonymous volume: of a new one, which has the image's files and their owners, or of the
//! one that a container of an earlier agent has used. The engine makes the copy, so the agent need not be root.
//!
//! Invariants:
//!
//! - The directory gets its name only once the copy is complete and synced, and a container is removed only after that.
//! - The container can write to `DATA`, so no path below it is mounted through a link.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bollard::models::{ContainerCreateBody, HostConfig, Mount, MountPoint, MountType};
use env::Blocking;
use proto::driver::LaunchRequest;

use super::container::DATA_LABEL;
use super::engine::{Engine, EngineError};
use crate::volume::IMAGE_VOLUMES;

/// Where the two containers of a copy have the anonymous volume and the new directory. The first one's name is copied too.
const COPY_FROM: &str = "/.holdfast-from/files";
const COPY_TO: &str = "/.holdfast-to";

/// One `VOLUME`, and its place in the instance's data.
#[derive(Clone)]
struct Volume {
    /// The path in the container.
    target: String,
    /// The directory that contains the one that is mounted.
    parent: PathBuf,
    /// What `parent` is with another `settings.data`.
    other_parent: PathBuf,
    /// If it is within `settings.data`, the directory that it would hide, relative to the data.
    hidden: Option<PathBuf>,
}

impl Volume {
    /// Returns `None` for one of `data_targets`, the paths at which the data directory is mounted.
    fn new(target: &str, home: &str, data: &str, data_targets: &[&str]) -> Option<Volume> {
        let path: PathBuf = Path::new("/").join(target).components().collect();
        let target = path.to_str()?.to_owned();
        let mut chosen = data_targets.iter().filter(|own| **own != data);
        let hidden = chosen
            .clone()
            .find_map(|own| Some(path.strip_prefix(own).ok()?.to_owned()));
        let is_data = data_targets.iter().any(|own| Path::new(own) == path);
        let contains_data = chosen.any(|own| Path::new(own).starts_with(&path));
        let name = target.replace('%', "%25").replace('/', "%2F");
        let roots = if contains_data { [home, data] } else { [data, home] };
        let [parent, other_parent] = roots.map(|root| Path::new(root).join(IMAGE_VOLUMES).join(&name));
        (!is_data).then_some(Volume {
            target,
            parent,
            other_parent,
            hidden,
        })
    }

    fn source(&self) -> PathBuf {
        self.parent.join("files")
    }

    fn staging(&self) -> PathBuf {
        self.parent.with_file_name("incomplete")
    }

    /// Returns its copy, if there is one. Blocks.
    fn find_copy(&self) -> io::Result<Option<PathBuf>> {
        for copy in [self.source(), self.other_parent.join("files")] {
            if is_directory(&copy, 3)? {
                return Ok(Some(copy));
            }
        }
        Ok(None)
    }

    /// Returns the directory that already has its files, if any: its copy, or what an image without this volume has stored at
    /// its path. Blocks.
    fn find(&self) -> io::Result<Option<PathBuf>> {
        if let Some(copy) = self.find_copy()? {
            return Ok(Some(copy));
        }
        let Some((data, relative)) = self.parent.ancestors().nth(2).zip(self.hidden.as_ref()) else {
            return Ok(None);
        };
        let hidden = data.join(relative);
        let has_files =
            is_directory(&hidden, relative.iter().count())? && hidden.read_dir()?.next().is_some();
        Ok(has_files.then_some(hidden))
    }

    /// Blocks.
    fn begin_copy(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.staging()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => fs::create_dir_all(self.staging()),
        }
    }

    /// Blocks.
    fn finish_copy(&self) -> io::Result<()> {
        let staging = File::open(self.staging())?;
        rustix::fs::syncfs(&staging)?;
        fs::rename(self.staging(), &self.parent)?;
        File::open(self.parent.parent().unwrap_or(&self.parent))?.sync_all()
    }

    /// Runs file operations, and names the volume in their error.
    async fn on_disk<T: Send + 'static>(
        &self,
        blocking: Blocking,
        work: fn(&Volume) -> io::Result<T>,
    ) -> Result<T, EngineError> {
        let volume = self.clone();
        let done = blocking.run(move || work(&volume)).await.flatten();
        done.map_err(|error| {
            EngineError::Rejected(format!("cannot keep the image's volume {}: {error}", self.target))
        })
    }
}

/// Whether `path` exists. Fails unless its last `levels` components are directories, not links. Blocks.
fn is_directory(path: &Path, levels: usize) -> io::Result<bool> {
    let paths: Vec<&Path> = path.ancestors().take(levels).collect();
    for path in paths.into_iter().rev() {
        match fs::symlink_metadata(path) {
            Ok(metadata) if metadata.is_dir() => {}
            Ok(_) => return Err(io::Error::other(format!("{} is not a directory", path.display()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

fn new_mount(kind: MountType, source: &Path, target: &str) -> Mount {
    Mount {
        typ: Some(kind),
        source: Some(source.to_string_lossy().into_owned()),
        target: Some(target.to_owned()),
        ..Mount::default()
    }
}

/// Adds a mount to `body` for each of the image's `declared` volumes, and fills those that are new. `name` is the container's.
pub async fn mount(
    engine: &Engine,
    blocking: Blocking,
    name: &str,
    body: &mut ContainerCreateBody,
    request: &LaunchRequest,
    declared: &[String],
) -> Result<(), EngineError> {
    let LaunchRequest { home, data, .. } = request;
    let mounts = body
        .host_config
        .iter()
        .flat_map(|config| config.mounts.iter().flatten());
    let own: Vec<Mount> = mounts
        .clone()
        .filter(|mount| mount.source.as_ref() == Some(data))
        .cloned()
        .collect();
    let data_targets: Vec<&str> = own.iter().filter_map(|mount| mount.target.as_deref()).collect();
    let is_mounted = |volume: &Volume| {
        mounts
            .clone()
            .any(|mount| mount.target.as_deref().map(Path::new) == Some(Path::new(&volume.target)))
    };
    let volumes: Vec<Volume> = declared
        .iter()
        .filter_map(|target| Volume::new(target, home, data, &data_targets))
        .filter(|volume| !is_mounted(volume))
        .collect();
    let mut added = Vec::new();
    for volume in volumes {
        let found = volume.on_disk(blocking, Volume::find).await?;
        if found.is_none() {
            let seed = format!("{name}-seed");
            engine.recreate(&seed, unstarted(body, own.clone())).await?;
            save_and_remove(engine, blocking, &seed, home).await?;
        }
        let source = found.unwrap_or_else(|| volume.source());
        added.push(new_mount(MountType::BIND, &source, &volume.target));
    }
    let config = body.host_config.get_or_insert_default();
    config.mounts.get_or_insert_default().extend(added);
    Ok(())
}

/// Removes a container that is not running, if it exists, after copying the anonymous volumes that its instance's data lacks.
pub async fn save_and_remove(
    engine: &Engine,
    blocking: Blocking,
    name: &str,
    home: &str,
) -> Result<(), EngineError> {
    let Some(container) = engine.inspect(name).await? else {
        return Ok(());
    };
    let mounts = container.mounts.unwrap_or_default();
    let labels = container.config.and_then(|config| config.labels);
    // A container of an earlier agent has no such label, and no other mount like that of its data.
    let labelled = labels.as_ref().and_then(|labels| labels.get(DATA_LABEL)).cloned();
    let is_data = |mount: &&MountPoint| {
        mount.rw == Some(true)
            && mount.source == mount.destination
            && (labelled.is_none() || mount.source == labelled)
    };
    let Some(data) = mounts
        .iter()
        .find(is_data)
        .and_then(|mount| mount.source.as_deref())
    else {
        return engine.remove(name).await;
    };
    let own = mounts
        .iter()
        .filter(|mount| mount.source.as_deref() == Some(data));
    let data_targets: Vec<&str> = own.filter_map(|mount| mount.destination.as_deref()).collect();
    let template = ContainerCreateBody {
        image: container.image,
        labels,
        ..ContainerCreateBody::default()
    };
    for mount in &mounts {
        if let (Some(anonymous), Some(target)) = (&mount.name, &mount.destination)
            && let Some(volume) = Volume::new(target, home, data, &data_targets)
            && volume.on_disk(blocking, Volume::find_copy).await?.is_none()
        {
            tracing::info!(
                container = name,
                volume = target,
                "copying an image's volume into the instance's data"
            );
            volume.on_disk(blocking, Volume::begin_copy).await?;
            copy(engine, &template, anonymous, &volume.staging()).await?;
            volume.on_disk(blocking, Volume::finish_copy).await?;
        }
    }
    engine.remove(name).await
}

/// Describes a container that is never started. It has the labels of `template`, so that it is removed with the instance.
fn unstarted(template: &ContainerCreateBody, mounts: Vec<Mount>) -> ContainerCreateBody {
    ContainerCreateBody {
        image: template.image.clone(),
        labels: template.labels.clone(),
        cmd: Some(vec!["none".to_owned()]),
        host_config: Some(HostConfig {
            mounts: Some(mounts),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

/// Copies the engine's volume `anonymous` into `directory`. Its own container may have it behind a link, or other mounts within it.
async fn copy(
    engine: &Engine,
    template: &ContainerCreateBody,
    anonymous: &str,
    directory: &Path,
) -> Result<(), EngineError> {
    let reader = format!("holdfast-from-{anonymous}");
    let writer = format!("holdfast-to-{anonymous}");
    let from = new_mount(MountType::VOLUME, Path::new(anonymous), COPY_FROM);
    let to = new_mount(MountType::BIND, directory, COPY_TO);
    engine.recreate(&reader, unstarted(template, vec![from])).await?;
    engine.recreate(&writer, unstarted(template, vec![to])).await?;
    let copied = engine.copy(&reader, COPY_FROM, &writer, COPY_TO).await;
    engine.remove(&reader).await?;
    engine.remove(&writer).await?;
    copied
}
