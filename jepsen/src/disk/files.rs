//! The FUSE request handlers. Each request passes through to a backing directory. On the way, unsynced
//! changes are recorded in the undo journal and the configured faults are injected.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::faults::{DiskFaults, FailingOp};
use super::names::Names;
use super::undo::{DirChange, Journal};
use super::wire::{Reply, Request, RequestHeader, SET_MODE, SET_SIZE, opcode};

/// FUSE node id of the root directory.
const ROOT: u64 = 1;

/// An open file, or a directory's entries at the time it was opened.
#[derive(Debug)]
enum OpenHandle {
    File(Arc<File>),
    Directory(Vec<(u64, u32, OsString)>),
}

#[derive(Debug, Default)]
struct State {
    names: Names,
    open: HashMap<u64, (u64, OpenHandle)>,
    last_handle: u64,
    retained_count: u64,
    journal: Journal,
}

/// A passthrough file system with fault injection.
#[derive(Debug)]
pub struct FaultyFs {
    backing_dir: PathBuf,
    retained_dir: PathBuf,
    state: Mutex<State>,
    /// Fault settings and counters.
    pub faults: Mutex<DiskFaults>,
}

/// Result of a request. `None` if the request takes no reply.
pub type RequestResult = io::Result<Option<Reply>>;

fn error(number: i32) -> io::Error {
    io::Error::from_raw_os_error(number)
}

/// The error for a request that the kernel would never send.
fn malformed() -> io::Error {
    error(libc::EINVAL)
}

impl FaultyFs {
    /// Serves the files in `behind`. Removed files stay in `kept`, which must be on the same device, for as
    /// long as a power loss could restore them.
    pub fn new(behind: PathBuf, kept: PathBuf, faults: DiskFaults) -> FaultyFs {
        FaultyFs {
            backing_dir: behind,
            retained_dir: kept,
            state: Mutex::default(),
            faults: Mutex::new(faults),
        }
    }

    /// Cuts the power and undoes unsynced changes. Returns the numbers of lost writes and directory changes.
    pub fn lose_power(&self, rng: &mut workload::random::RandomStream) -> (u64, u64) {
        let mut state = self.state.lock();
        self.faults.lock().powered_off = true;
        state.names.clear();
        state.journal.lose_unsynced(rng)
    }

    /// Restores the power.
    pub fn regain_power(&self) {
        self.faults.lock().powered_off = false;
    }

    /// Makes all changes durable, and returns the backing directory. The process that had files open must be dead.
    pub fn settle(&self) -> io::Result<&Path> {
        let mut state = self.state.lock();
        state.names.clear();
        state.open.clear();
        state.journal = Journal::default();
        std::fs::remove_dir_all(&self.retained_dir)?;
        std::fs::create_dir(&self.retained_dir)?;
        Ok(&self.backing_dir)
    }

    /// Reads the backing directory while every change waits.
    pub fn frozen<T>(&self, read: impl FnOnce(&Path) -> T) -> T {
        let _frozen = self.state.lock();
        read(&self.backing_dir)
    }

    /// Handles one request.
    pub fn handle_request(&self, header: RequestHeader, mut request: Request<'_>) -> RequestResult {
        let body = &mut request;
        let reply = match header.opcode {
            opcode::INIT => self.init(body),
            opcode::LOOKUP => self.lookup(header.node, body.name().ok_or_else(malformed)?),
            opcode::GETATTR => self.attributes(header.node),
            opcode::SETATTR => self.set_attributes(header.node, body),
            opcode::OPEN => self.open(header.node),
            opcode::CREATE => self.create(header.node, body),
            opcode::READ => self.read(body),
            opcode::WRITE => self.write(header.node, body),
            opcode::FSYNC => self.sync(|journal| journal.mark_synced(header.node)),
            opcode::FSYNCDIR => self.sync(|journal| journal.mark_dir_synced(header.node)),
            opcode::RELEASE | opcode::RELEASEDIR => self.release(body),
            opcode::OPENDIR => self.open_dir(header.node),
            opcode::READDIR => self.list(body),
            opcode::MKDIR => self.make_dir(header.node, body),
            opcode::UNLINK | opcode::RMDIR => self.remove(header.node, body.name().ok_or_else(malformed)?),
            opcode::RENAME | opcode::RENAME2 => self.rename(header, body),
            opcode::LINK => self.link(header.node, body),
            opcode::STATFS => Ok(Reply::statfs(&rustix::fs::statvfs(&self.backing_dir)?)),
            opcode::FLUSH | opcode::DESTROY => Ok(Reply::done()),
            opcode::FORGET | opcode::BATCH_FORGET | opcode::INTERRUPT => return Ok(None),
            opcode::FALLOCATE => Err(error(libc::EOPNOTSUPP)),
            _ => Err(error(libc::ENOSYS)),
        };
        reply.map(Some).inspect_err(|error| {
            if error.kind() == ErrorKind::StorageFull {
                self.faults.lock().count.full += 1;
            }
        })
    }

    fn init(&self, body: &mut Request<'_>) -> io::Result<Reply> {
        body.skip(8).ok_or_else(malformed)?;
        Ok(Reply::init(body.u32().ok_or_else(malformed)?))
    }

    /// Fails with EIO while the power is off.
    fn check_power(&self) -> io::Result<()> {
        if self.faults.lock().powered_off {
            Err(error(libc::EIO))
        } else {
            Ok(())
        }
    }

    fn path(&self, state: &State, node: u64) -> io::Result<PathBuf> {
        let mut names = Vec::new();
        let mut at = node;
        while at != ROOT {
            let (parent_dir, name) = state.names.any(at).ok_or_else(|| error(libc::ENOENT))?;
            names.push(name);
            at = *parent_dir;
        }
        Ok(names
            .iter()
            .rev()
            .fold(self.backing_dir.clone(), |path, name| path.join(name)))
    }

    fn record_inode(
        &self,
        state: &mut State,
        parent_dir: u64,
        name: &OsStr,
        path: &Path,
    ) -> io::Result<(u64, Metadata)> {
        let metadata = path.symlink_metadata()?;
        state.names.insert(metadata.ino(), parent_dir, name);
        Ok((metadata.ino(), metadata))
    }

    fn lookup(&self, parent_dir: u64, name: &OsStr) -> io::Result<Reply> {
        let mut state = self.state.lock();
        let path = self.path(&state, parent_dir)?.join(name);
        let (node, metadata) = self.record_inode(&mut state, parent_dir, name, &path)?;
        Ok(Reply::entry(node, &metadata))
    }

    /// Prefers an open handle, because an unlinked file that is still open has attributes but no path.
    fn metadata(&self, state: &State, node: u64) -> io::Result<Metadata> {
        let open = state.open.values().find_map(|(inode, open)| match open {
            OpenHandle::File(file) if *inode == node => Some(file),
            _ => None,
        });
        match open {
            Some(file) => file.metadata(),
            None => self.path(state, node)?.symlink_metadata(),
        }
    }

    fn attributes(&self, node: u64) -> io::Result<Reply> {
        let state = self.state.lock();
        Ok(Reply::attribute(node, &self.metadata(&state, node)?))
    }

    fn set_attributes(&self, node: u64, body: &mut Request<'_>) -> io::Result<Reply> {
        self.check_power()?;
        let mask = body.u32().ok_or_else(malformed)?;
        body.skip(12).ok_or_else(malformed)?;
        let size = body.u64().ok_or_else(malformed)?;
        body.skip(8 * 4 + 3 * 4).ok_or_else(malformed)?;
        let mode = body.u32().ok_or_else(malformed)?;
        let mut state = self.state.lock();
        let path = self.path(&state, node)?;
        if mask & SET_SIZE != 0 {
            let file = Arc::new(OpenOptions::new().read(true).write(true).open(&path)?);
            let longer = size > file.metadata()?.len();
            state.journal.record_write(node, &file, size, u64::from(longer))?;
            file.set_len(size)?;
        }
        if mask & SET_MODE != 0 {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode & 0o7777))?;
        }
        Ok(Reply::attribute(node, &path.symlink_metadata()?))
    }

    fn add_handle(&self, state: &mut State, node: u64, open: OpenHandle) -> u64 {
        state.last_handle += 1;
        let handle = state.last_handle;
        state.open.insert(handle, (node, open));
        handle
    }

    fn open(&self, node: u64) -> io::Result<Reply> {
        let mut state = self.state.lock();
        let path = self.path(&state, node)?;
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let handle = self.add_handle(&mut state, node, OpenHandle::File(Arc::new(file)));
        Ok(Reply::done().opened(handle))
    }

    fn create(&self, parent_dir: u64, body: &mut Request<'_>) -> io::Result<Reply> {
        self.check_power()?;
        body.skip(4).ok_or_else(malformed)?;
        let mode = body.u32().ok_or_else(malformed)?;
        body.skip(8).ok_or_else(malformed)?;
        let name = body.name().ok_or_else(malformed)?;
        let mut state = self.state.lock();
        let path = self.path(&state, parent_dir)?.join(name);
        let created = !path.try_exists()?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(mode & 0o7777)
            .open(&path)?;
        let (node, metadata) = self.record_inode(&mut state, parent_dir, name, &path)?;
        if created {
            state
                .journal
                .record_dir_change(vec![parent_dir], DirChange::Created(path));
        }
        let handle = self.add_handle(&mut state, node, OpenHandle::File(Arc::new(file)));
        let Reply(entry) = Reply::entry(node, &metadata);
        Ok(Reply(entry).opened(handle))
    }

    fn file(&self, handle: u64) -> io::Result<Arc<File>> {
        match self.state.lock().open.get(&handle) {
            Some((_, OpenHandle::File(file))) => Ok(file.clone()),
            _ => Err(error(libc::EBADF)),
        }
    }

    fn read(&self, body: &mut Request<'_>) -> io::Result<Reply> {
        let handle = body.u64().ok_or_else(malformed)?;
        let mut offset = body.u64().ok_or_else(malformed)?;
        let size = body.u32().ok_or_else(malformed)?;
        let file = self.file(handle)?;
        if self.faults.lock().should_fail(FailingOp::Read) {
            return Err(error(libc::EIO));
        }
        let mut bytes = vec![0; size as usize];
        let mut length = 0;
        while length < bytes.len() {
            match file.read_at(&mut bytes[length..], offset)? {
                0 => break,
                read => {
                    length += read;
                    offset += read as u64;
                }
            }
        }
        bytes.truncate(length);
        self.faults.lock().flip(&mut bytes);
        Ok(Reply(bytes))
    }

    fn write(&self, node: u64, body: &mut Request<'_>) -> io::Result<Reply> {
        let handle = body.u64().ok_or_else(malformed)?;
        let offset = body.u64().ok_or_else(malformed)?;
        let size = body.u32().ok_or_else(malformed)?;
        body.skip(20).ok_or_else(malformed)?;
        let bytes = body.bytes(size as usize).ok_or_else(malformed)?;
        let file = self.file(handle)?;
        if self.faults.lock().should_fail(FailingOp::Write) {
            return Err(error(libc::EIO));
        }
        // Holding the lock makes the write atomic with respect to a power loss.
        let mut state = self.state.lock();
        self.check_power()?;
        state.journal.record_write(node, &file, offset, u64::from(size))?;
        file.write_all_at(bytes, offset)?;
        Ok(Reply::written(size))
    }

    fn sync(&self, durable: impl FnOnce(&mut Journal)) -> io::Result<Reply> {
        let (fails, delay) = {
            let mut faults = self.faults.lock();
            (faults.should_fail(FailingOp::Sync), faults.next_sync_delay())
        };
        if delay > Duration::ZERO {
            wait(delay);
        }
        if fails {
            return Err(error(libc::EIO));
        }
        let mut state = self.state.lock();
        self.check_power()?;
        durable(&mut state.journal);
        Ok(Reply::done())
    }

    fn release(&self, body: &mut Request<'_>) -> io::Result<Reply> {
        let handle = body.u64().ok_or_else(malformed)?;
        self.state.lock().open.remove(&handle);
        Ok(Reply::done())
    }

    fn open_dir(&self, node: u64) -> io::Result<Reply> {
        let mut state = self.state.lock();
        let mut entries = Vec::new();
        for entry in std::fs::read_dir(self.path(&state, node)?)? {
            let entry = entry?;
            // DT_DIR or DT_REG, as in struct dirent.
            let kind = if entry.file_type()?.is_dir() { 4 } else { 8 };
            entries.push((entry.ino(), kind, entry.file_name()));
        }
        let handle = self.add_handle(&mut state, node, OpenHandle::Directory(entries));
        Ok(Reply::opened_dir(handle))
    }

    fn list(&self, body: &mut Request<'_>) -> io::Result<Reply> {
        let handle = body.u64().ok_or_else(malformed)?;
        let from = body.u64().ok_or_else(malformed)?;
        let capacity = body.u32().ok_or_else(malformed)?;
        let state = self.state.lock();
        let Some((_, OpenHandle::Directory(entries))) = state.open.get(&handle) else {
            return Err(error(libc::EBADF));
        };
        let mut reply = Reply::done();
        for (at, (node, kind, name)) in entries.iter().enumerate().skip(from as usize) {
            if !reply.add_dir_entry(*node, at as u64 + 1, *kind, name, capacity as usize) {
                break;
            }
        }
        Ok(reply)
    }

    fn make_dir(&self, parent_dir: u64, body: &mut Request<'_>) -> io::Result<Reply> {
        self.check_power()?;
        body.skip(8).ok_or_else(malformed)?;
        let name = body.name().ok_or_else(malformed)?;
        let mut state = self.state.lock();
        let path = self.path(&state, parent_dir)?.join(name);
        std::fs::create_dir(&path)?;
        let (node, metadata) = self.record_inode(&mut state, parent_dir, name, &path)?;
        state
            .journal
            .record_dir_change(vec![parent_dir], DirChange::Created(path));
        Ok(Reply::entry(node, &metadata))
    }

    /// Moves a file or directory to `kept`, from where a power loss can restore it.
    fn retain(&self, state: &mut State, path: &Path) -> io::Result<PathBuf> {
        state.retained_count += 1;
        let kept = self.retained_dir.join(state.retained_count.to_string());
        std::fs::rename(path, &kept)?;
        Ok(kept)
    }

    fn remove(&self, parent_dir: u64, name: &OsStr) -> io::Result<Reply> {
        self.check_power()?;
        let mut state = self.state.lock();
        let from = self.path(&state, parent_dir)?.join(name);
        let metadata = from.symlink_metadata()?;
        if metadata.is_dir() && std::fs::read_dir(&from)?.next().is_some() {
            return Err(error(libc::ENOTEMPTY));
        }
        let kept = self.retain(&mut state, &from)?;
        state.names.remove(metadata.ino(), parent_dir, name);
        state
            .journal
            .record_dir_change(vec![parent_dir], DirChange::Removed { from, kept });
        Ok(Reply::done())
    }

    fn rename(&self, header: RequestHeader, body: &mut Request<'_>) -> io::Result<Reply> {
        self.check_power()?;
        let parent_dir = body.u64().ok_or_else(malformed)?;
        if header.opcode == opcode::RENAME2 && body.u64().ok_or_else(malformed)? as u32 != 0 {
            return Err(malformed());
        }
        let old = body.name().ok_or_else(malformed)?;
        let new = body.name().ok_or_else(malformed)?;
        let mut state = self.state.lock();
        let from = self.path(&state, header.node)?.join(old);
        let to = self.path(&state, parent_dir)?.join(new);
        let mut kept = None;
        if let Ok(replaced) = to.symlink_metadata() {
            kept = Some(self.retain(&mut state, &to)?);
            state.names.remove(replaced.ino(), parent_dir, new);
        }
        std::fs::rename(&from, &to)?;
        let (node, _) = self.record_inode(&mut state, parent_dir, new, &to)?;
        state.names.remove(node, header.node, old);
        let name = DirChange::Renamed { from, to, kept };
        state
            .journal
            .record_dir_change(vec![header.node, parent_dir], name);
        Ok(Reply::done())
    }

    fn link(&self, parent_dir: u64, body: &mut Request<'_>) -> io::Result<Reply> {
        self.check_power()?;
        let node = body.u64().ok_or_else(malformed)?;
        let name = body.name().ok_or_else(malformed)?;
        let mut state = self.state.lock();
        let path = self.path(&state, parent_dir)?.join(name);
        std::fs::hard_link(self.path(&state, node)?, &path)?;
        let (_, metadata) = self.record_inode(&mut state, parent_dir, name, &path)?;
        state
            .journal
            .record_dir_change(vec![parent_dir], DirChange::Created(path));
        Ok(Reply::entry(node, &metadata))
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "runs on a dedicated FUSE thread, never in the simulator"
)]
fn wait(time: Duration) {
    std::thread::sleep(time);
}

#[cfg(test)]
mod tests {
    use workload::random::RandomStream;

    use super::*;

    /// Checkpoints link a database's tables, and one is deleted while another is read.
    #[test]
    fn linked_file_opens_after_its_last_used_name_is_removed() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let [behind, kept] = ["behind", "kept"].map(|name| dir.path().join(name));
        for parent_dir in [&behind, &kept] {
            std::fs::create_dir(parent_dir).expect("create directory");
        }
        std::fs::write(behind.join("read"), "table").expect("write file");
        std::fs::hard_link(behind.join("read"), behind.join("removed")).expect("link");
        let node = behind.join("read").metadata().expect("stat").ino();
        let files = FaultyFs::new(behind, kept, DiskFaults::new(1, 1));
        for name in ["read", "removed"] {
            files.lookup(ROOT, OsStr::new(name)).expect("look up");
        }
        files.remove(ROOT, OsStr::new("removed")).expect("remove");
        files.attributes(node).expect("stat by the other name");
        files.open(node).expect("open by the other name");

        files.remove(ROOT, OsStr::new("read")).expect("remove");
        assert!(
            files
                .open(node)
                .is_err_and(|error| error.kind() == ErrorKind::NotFound)
        );
    }

    #[test]
    fn power_loss_after_settling_restores_nothing() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let [behind, kept] = ["behind", "kept"].map(|name| dir.path().join(name));
        for parent_dir in [&behind, &kept] {
            std::fs::create_dir(parent_dir).expect("create directory");
        }
        for name in ["there", "removed"] {
            std::fs::write(behind.join(name), name).expect("write file");
        }
        let files = FaultyFs::new(behind.clone(), kept.clone(), DiskFaults::new(1, 1));
        files.remove(ROOT, OsStr::new("removed")).expect("remove");
        files.settle().expect("settle");
        // Otherwise a power loss would undo the unsynced removal.
        for seed in 0..8 {
            assert_eq!(files.lose_power(&mut RandomStream::named(seed, "loss")), (0, 0));
        }
        let count = |parent_dir: &Path| std::fs::read_dir(parent_dir).expect("list directory").count();
        assert_eq!((count(&behind), count(&kept)), (1, 0));
    }
}
