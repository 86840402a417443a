//! Deletes the temporary files (`NAME#1`) that crashed processes left in a `file://` repository. The store's
//! listings do not show them. Only old files whose `NAME` is a repository object name are deleted.

use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use crate::names::{FileId, MarkerId, SetId};

/// Maximum directory depth of the repository layout.
const MAX_DEPTH: usize = 5;

/// Deletes temporary files last modified before `before_ms`, and returns how many. Blocks.
pub fn remove(dir: &Path, before_ms: u64) -> io::Result<usize> {
    let before = UNIX_EPOCH + Duration::from_millis(before_ms);
    let mut removed = 0;
    let mut dirs = vec![(dir.to_owned(), 0)];
    while let Some((dir, depth)) = dirs.pop() {
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                if depth < MAX_DEPTH {
                    dirs.push((entry.path(), depth + 1));
                }
            } else if is_temp_file(&entry.file_name().to_string_lossy()) {
                // Ignore errors: the writer may rename the file at any moment.
                let written = entry.metadata().and_then(|meta| meta.modified());
                if written.is_ok_and(|written| written < before) && fs::remove_file(entry.path()).is_ok() {
                    removed += 1;
                }
            }
        }
    }
    Ok(removed)
}

fn is_temp_file(name: &str) -> bool {
    let Some((object, number)) = name.split_once('#') else {
        return false;
    };
    // Manifest names have the same form as set names.
    let ours = object.parse::<FileId>().is_ok()
        || object.parse::<SetId>().is_ok()
        || object.parse::<MarkerId>().is_ok();
    ours && !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_only_old_temporary_files_of_repository_objects() {
        let dir = tempfile::tempdir().expect("a directory");
        let inside = dir.path().join("partitions/3/files");
        fs::create_dir_all(&inside).expect("created");
        let set = SetId {
            number: 1,
            attempt: 2,
        };
        let ours = inside.join(format!("{set}#1"));
        let foreign = inside.join("letter#1");
        let complete = inside.join(set.to_string());
        for path in [&ours, &foreign, &complete] {
            fs::write(path, "text").expect("written");
        }
        assert_eq!(remove(dir.path(), 1000).expect("swept"), 0);
        assert_eq!(remove(dir.path(), u64::MAX / 2_000_000).expect("swept"), 1);
        assert!(!ours.exists() && foreign.exists() && complete.exists());
        assert_eq!(
            remove(&dir.path().join("none"), 0).expect("a missing directory is not an error"),
            0
        );
    }
}
