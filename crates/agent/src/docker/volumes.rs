//! Keeps what a container stores in its image's `VOLUME`s.
//!
//! The engine would give each an anonymous volume, which is removed with the container. So each is a bind mount of a directory
//! in the instance's home. The data directory would not do, because programs need it empty at first, and may clear it.
//!
//! ```text
//! HOME/image-volumes/%2Fvar%2Flib%2Fdb/files    mounted at /var/lib/db
//! ```
//!
//! That directory begins as a copy of an anonymous volume: of a new one, which has the image's files and their owners, or of the
//! one that a container of an earlier agent has used. The engine makes the copy, so the agent need not be root.
//!
//! Invariants:
//!
//! - The directory gets its name only once the copy is complete and synced, and a container is removed only after that.
//! - A new image hides no files. Every copy stays mounted, and a new `VOLUME` shows the files that are already at its path.
//! - A new `settings.data` hides no files either (`data_paths`).
//! - The container can write to what is mounted, so no path within that is mounted through a link.

mod data_paths;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bollard::models::{ContainerCreateBody, HostConfig, Mount, MountType};
use env::Blocking;
use proto::driver::LaunchRequest;

use super::engine::{Engine, EngineError};
use crate::volume::{DATA, IMAGE_VOLUMES};

/// The directory of a copy that is mounted, and the name of a copy in progress.
const FILES: &str = "files";
const STAGING: &str = "incomplete";
/// Where the two containers of a copy have the anonymous volume and the new directory. The first one's name is copied too.
const COPY_FROM: &str = "/.holdfast-from/files";
const COPY_TO: &str = "/.holdfast-to";

/// The host's directories that hold an instance's data, by their path in the container.
type Binds = BTreeMap<PathBuf, PathBuf>;

/// The directory with an instance's copies. Its methods block.
#[derive(Clone)]
struct Copies(PathBuf);

impl Copies {
    fn of(home: &str) -> Copies {
        Copies(Path::new(home).join(IMAGE_VOLUMES))
    }

    fn list(&self) -> io::Result<Binds> {
        let entries = match self.0.read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Binds::new()),
            entries => entries?,
        };
        let mut copies = Binds::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            let target = name.to_string_lossy().replace("%2F", "/").replace("%25", "%");
            if target.starts_with('/') {
                copies.insert(target.into(), entry.path().join(FILES));
            }
        }
        Ok(copies)
    }

    /// Returns an empty directory for a new copy.
    fn begin(&self) -> io::Result<PathBuf> {
        let staging = self.0.join(STAGING);
        crate::volume::erase(&staging)?;
        fs::create_dir_all(&staging)?;
        Ok(staging)
    }

    fn finish(&self, target: &Path) -> io::Result<()> {
        let staging = self.0.join(STAGING);
        rustix::fs::syncfs(File::open(&staging)?)?;
        let name = target.to_string_lossy().replace('%', "%25").replace('/', "%2F");
        fs::rename(staging, self.0.join(name))?;
        File::open(&self.0)?.sync_all()
    }
}

/// Runs file operations on an instance's copies.
async fn on_disk<T: Send + 'static>(
    blocking: Blocking,
    home: &str,
    work: impl FnOnce(&Copies) -> io::Result<T> + Send + 'static,
) -> Result<T, EngineError> {
    let copies = Copies::of(home);
    let done = blocking.run(move || work(&copies)).await.flatten();
    done.map_err(|error| EngineError::Rejected(format!("cannot keep the image's volumes: {error}")))
}

fn absolute(path: &str) -> PathBuf {
    Path::new("/").join(path).components().collect()
}

/// Returns the host's directory that `binds` show at `path`, unless that is an empty subdirectory. Blocks.
fn find_files(binds: &Binds, path: &Path) -> io::Result<Option<PathBuf>> {
    let innermost = binds
        .iter()
        .rev()
        .find_map(|(target, source)| Some((source, path.strip_prefix(target).ok()?)));
    let Some((source, relative)) = innermost else {
        return Ok(None);
    };
    let levels = relative.iter().count();
    let found: PathBuf = source.iter().chain(relative).collect();
    let is_used = levels == 0 || (is_directory(&found, levels)? && found.read_dir()?.next().is_some());
    Ok(is_used.then_some(found))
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

fn new_mount(kind: MountType, source: &Path, target: &Path) -> Mount {
    Mount {
        typ: Some(kind),
        source: Some(source.to_string_lossy().into_owned()),
        target: Some(target.to_string_lossy().into_owned()),
        ..Mount::default()
    }
}

fn mounts_of(body: &ContainerCreateBody) -> &[Mount] {
    let mounts = body
        .host_config
        .as_ref()
        .and_then(|config| config.mounts.as_deref());
    mounts.unwrap_or_default()
}

fn is_mounted(body: &ContainerCreateBody, path: &Path) -> bool {
    let mut targets = mounts_of(body).iter().filter_map(|mount| mount.target.as_deref());
    targets.any(|target| Path::new(target) == path)
}

/// Adds those of `binds` whose path has no mount yet.
fn add_mounts(body: &mut ContainerCreateBody, binds: &Binds) {
    for (target, source) in binds {
        if !is_mounted(body, target) {
            let config = body.host_config.get_or_insert_default();
            let mount = new_mount(MountType::BIND, source, target);
            config.mounts.get_or_insert_default().push(mount);
        }
    }
}

/// Adds a mount to `body` for each copy and each of the image's `declared` volumes, and fills those that are new. `name` is the
/// container's.
pub async fn mount(
    engine: &Engine,
    blocking: Blocking,
    name: &str,
    body: &mut ContainerCreateBody,
    request: &LaunchRequest,
    declared: &[String],
) -> Result<(), EngineError> {
    let home = &request.home;
    let seed = format!("{name}-seed");
    let declared: Vec<PathBuf> = declared.iter().map(|target| absolute(target)).collect();
    let (directory, data) = (PathBuf::from(home), PathBuf::from(&request.data));
    let target = request.settings.get("data").map(|target| absolute(target));
    let list = move |copies: &Copies| {
        let paths = data_paths::add(&directory, &data, target, copies.list()?)?;
        let mut binds = copies.list()?;
        binds.extend(paths.into_iter().map(|path| (path, data.clone())));
        Ok(binds)
    };
    let mut binds = on_disk(blocking, home, list).await?;
    if declared
        .iter()
        .any(|volume| binds.keys().any(|target| target != volume))
    {
        binds = reuse_files(engine, blocking, &seed, body, home, binds, &declared).await?;
    }
    add_mounts(body, &binds);
    if !declared.iter().all(|volume| is_mounted(body, volume)) {
        let mounts = mounts_of(body).to_vec();
        engine.recreate(&seed, unstarted(body, mounts)).await?;
        save_and_remove(engine, blocking, &seed, home).await?;
        add_mounts(body, &on_disk(blocking, home, Copies::list).await?);
    }
    Ok(())
}

/// Extends `binds` so that no volume hides their files, also if the image has links at their paths.
async fn reuse_files(
    engine: &Engine,
    blocking: Blocking,
    seed: &str,
    body: &ContainerCreateBody,
    home: &str,
    mut binds: Binds,
    declared: &[PathBuf],
) -> Result<Binds, EngineError> {
    let bare = unstarted(body, Vec::new());
    let paths = binds.keys().chain(declared).cloned().collect();
    let links = engine.resolve_links(seed, bare, paths).await?;
    for (link, real) in &links {
        if let Some(source) = binds.get(link).cloned() {
            binds.entry(real.clone()).or_insert(source);
        }
    }
    let declared = declared.to_vec();
    let extend = move |_: &Copies| {
        for volume in declared {
            if !binds.contains_key(&volume)
                && let Some(source) = find_files(&binds, links.get(&volume).unwrap_or(&volume))?
            {
                binds.insert(volume, source);
            }
        }
        Ok(binds)
    };
    on_disk(blocking, home, extend).await
}

/// Removes a container that is not running, if it exists, after copying the anonymous volumes that its instance's home lacks.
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
    // Only an instance's container and its seed have the data directory, which is at its path on the host. The volumes of
    // another, such as a leftover of a copy, hold nothing of the instance.
    if !mounts.iter().any(|mount| mount.source == mount.destination) {
        return engine.remove(name).await;
    }
    let directory = PathBuf::from(home);
    let data = directory.join(DATA);
    let paths: Vec<PathBuf> = mounts
        .iter()
        .filter(|mount| {
            mount.source.as_deref().map(Path::new) == Some(&data) && mount.source != mount.destination
        })
        .filter_map(|mount| mount.destination.as_deref().map(absolute))
        .collect();
    on_disk(blocking, home, move |_| data_paths::adopt(&directory, &paths)).await?;
    let template = ContainerCreateBody {
        image: container.image,
        labels: container.config.and_then(|config| config.labels),
        ..ContainerCreateBody::default()
    };
    for mount in mounts {
        let Some((anonymous, target)) = mount.name.zip(mount.destination) else {
            continue;
        };
        let target = absolute(&target);
        if on_disk(blocking, home, Copies::list).await?.contains_key(&target) {
            continue;
        }
        tracing::info!(container = name, volume = %target.display(), "copying an image's volume");
        let staging = on_disk(blocking, home, Copies::begin).await?;
        copy(engine, &template, &anonymous, &staging).await?;
        on_disk(blocking, home, move |copies| copies.finish(&target)).await?;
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
    let from = new_mount(MountType::VOLUME, Path::new(anonymous), COPY_FROM.as_ref());
    let to = new_mount(MountType::BIND, directory, COPY_TO.as_ref());
    engine.recreate(&reader, unstarted(template, vec![from])).await?;
    engine.recreate(&writer, unstarted(template, vec![to])).await?;
    let copied = engine.copy(&reader, COPY_FROM, &writer, COPY_TO).await;
    engine.remove(&reader).await?;
    engine.remove(&writer).await?;
    copied
}
