//! Keeps a change of `settings.data` from hiding an instance's files. All functions block.
//!
//! A program may use a fixed path, or follow `HOLDFAST_DATA`. So the data directory stays mounted at every path that it has had,
//! which `HOME/data-paths` lists. Files that an image's volume has at a new path become the data directory, if that is empty.
//! Otherwise one of the two would be hidden, and the start fails.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use holdfast_file::WriteOptions;

use super::{Binds, find_files};

/// The paths, each followed by a NUL.
const FILE: &str = "data-paths";

fn read(home: &Path) -> io::Result<Option<Vec<PathBuf>>> {
    match fs::read_to_string(home.join(FILE)) {
        Ok(text) => Ok(Some(text.split_terminator('\0').map(PathBuf::from).collect())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn write(home: &Path, paths: &[PathBuf]) -> io::Result<()> {
    let entries: Vec<String> = paths.iter().map(|path| format!("{}\0", path.display())).collect();
    holdfast_file::replace(&home.join(FILE), entries.concat(), WriteOptions::default())
}

/// Records the paths of a container that an earlier agent has started.
pub fn adopt(home: &Path, paths: &[PathBuf]) -> io::Result<()> {
    if home.exists() && read(home)?.is_none() {
        write(home, paths)?;
    }
    Ok(())
}

/// Records `target` as a path of the directory `data`, and returns all of its paths. `copies` are the image's volumes.
pub fn add(home: &Path, data: &Path, target: Option<PathBuf>, copies: Binds) -> io::Result<Vec<PathBuf>> {
    // Without a record, the instance is new, or it has last run with this target as far as anyone knows.
    let Some(mut paths) = read(home)? else {
        let paths = Vec::from_iter(target);
        fs::create_dir_all(home)?;
        return write(home, &paths).map(|()| paths);
    };
    if let Some(target) = target
        && !paths.contains(&target)
    {
        let mut binds = copies;
        binds.extend(paths.iter().map(|path| (path.clone(), data.to_owned())));
        if let Some(files) = find_files(&binds, &target)?
            && has_entries(&files)?
        {
            move_files(&files, data, &target)?;
            if binds.contains_key(&target) {
                files.parent().map_or(Ok(()), fs::remove_dir)?;
            }
        }
        paths.push(target);
        write(home, &paths)?;
    }
    Ok(paths)
}

fn has_entries(directory: &Path) -> io::Result<bool> {
    match directory.read_dir() {
        Ok(mut entries) => Ok(entries.next().is_some()),
        // An agent that died may have moved it already.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The kernel replaces only an empty directory.
fn move_files(files: &Path, data: &Path, target: &Path) -> io::Result<()> {
    fs::rename(files, data).map_err(|error| {
        io::Error::other(format!(
            "`settings.data` would hide the files at {}, and they cannot replace the data directory: {error}; \
             undo the change, or merge {} into {}",
            target.display(),
            files.display(),
            data.display()
        ))
    })?;
    rustix::fs::syncfs(File::open(data)?).map_err(io::Error::from)
}
