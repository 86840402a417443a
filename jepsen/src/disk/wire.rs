//! The subset of the FUSE wire protocol that controllers need: request decoding and reply encoding. All
//! integers are in native byte order.
//!
//! It is implemented here because it is small, and because the FUSE crates enable extra `libc` features,
//! which would compile the whole workspace, including RocksDB, a second time.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

/// Largest payload of a read or write.
pub const MAX_PAYLOAD_BYTES: usize = 1 << 20;
/// Maximum size of a request, including headers.
pub const MAX_REQUEST_BYTES: usize = MAX_PAYLOAD_BYTES + 4096;

/// FUSE request opcodes.
pub mod opcode {
    pub const LOOKUP: u32 = 1;
    pub const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const SETATTR: u32 = 4;
    pub const MKDIR: u32 = 9;
    pub const UNLINK: u32 = 10;
    pub const RMDIR: u32 = 11;
    pub const RENAME: u32 = 12;
    pub const LINK: u32 = 13;
    pub const OPEN: u32 = 14;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub const STATFS: u32 = 17;
    pub const RELEASE: u32 = 18;
    pub const FSYNC: u32 = 20;
    pub const FLUSH: u32 = 25;
    pub const INIT: u32 = 26;
    pub const OPENDIR: u32 = 27;
    pub const READDIR: u32 = 28;
    pub const RELEASEDIR: u32 = 29;
    pub const FSYNCDIR: u32 = 30;
    pub const CREATE: u32 = 35;
    pub const INTERRUPT: u32 = 36;
    pub const DESTROY: u32 = 38;
    pub const BATCH_FORGET: u32 = 42;
    pub const FALLOCATE: u32 = 43;
    pub const RENAME2: u32 = 45;
}

/// Bits of the SETATTR mask that say which attributes are set.
pub const SET_MODE: u32 = 1;
pub const SET_SIZE: u32 = 1 << 3;

/// Bypasses the page cache, so that lost or corrupted data is visible immediately.
const DIRECT_IO: u32 = 1;

/// The header of a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestHeader {
    /// The operation.
    pub opcode: u32,
    /// Request id, echoed in the reply.
    pub unique: u64,
    /// The inode that the request refers to.
    pub node: u64,
}

/// A cursor over the body of a request.
#[derive(Debug)]
pub struct Request<'a> {
    rest: &'a [u8],
}

impl<'a> Request<'a> {
    /// Splits a request into header and body.
    pub fn new(bytes: &'a [u8]) -> Option<(RequestHeader, Request<'a>)> {
        let mut request = Request { rest: bytes };
        let _length = request.u32()?;
        let opcode = request.u32()?;
        let unique = request.u64()?;
        let node = request.u64()?;
        // Skip the caller's uid, gid and pid, and the padding.
        request.skip(16)?;
        Some((RequestHeader { opcode, unique, node }, request))
    }

    /// Skips `bytes` bytes.
    pub fn skip(&mut self, bytes: usize) -> Option<()> {
        self.bytes(bytes).map(drop)
    }

    /// Reads `bytes` bytes.
    pub fn bytes(&mut self, bytes: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(bytes)?;
        self.rest = rest;
        Some(taken)
    }

    /// Reads a `u32`.
    pub fn u32(&mut self) -> Option<u32> {
        self.bytes(4)?.try_into().ok().map(u32::from_ne_bytes)
    }

    /// Reads a `u64`.
    pub fn u64(&mut self) -> Option<u64> {
        self.bytes(8)?.try_into().ok().map(u64::from_ne_bytes)
    }

    /// Reads a NUL-terminated name.
    pub fn name(&mut self) -> Option<&'a OsStr> {
        let end = self.rest.iter().position(|byte| *byte == 0)?;
        let name = self.bytes(end)?;
        self.skip(1)?;
        Some(OsStr::from_bytes(name))
    }
}

/// The body of a reply.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Reply(pub Vec<u8>);

impl Reply {
    /// An empty reply, which means success.
    pub fn done() -> Reply {
        Reply::default()
    }

    fn u16(mut self, value: u16) -> Reply {
        self.0.extend(value.to_ne_bytes());
        self
    }

    fn u32(mut self, value: u32) -> Reply {
        self.0.extend(value.to_ne_bytes());
        self
    }

    fn u64(mut self, value: u64) -> Reply {
        self.0.extend(value.to_ne_bytes());
        self
    }

    fn zeros(mut self, bytes: usize) -> Reply {
        self.0.resize(self.0.len() + bytes, 0);
        self
    }

    /// The INIT reply, which negotiates protocol 7.31.
    pub fn init(readahead: u32) -> Reply {
        // FUSE_ASYNC_READ, FUSE_BIG_WRITES, FUSE_PARALLEL_DIROPS and FUSE_MAX_PAGES.
        let flags = 1 | 1 << 5 | 1 << 18 | 1 << 22;
        let reply = Reply::default().u32(7).u32(31).u32(readahead).u32(flags);
        let reply = reply.u16(64).u16(48).u32(MAX_PAYLOAD_BYTES as u32).u32(1);
        reply.u16((MAX_PAYLOAD_BYTES / 4096) as u16).u16(0).zeros(32)
    }

    fn attributes(self, node: u64, metadata: &Metadata) -> Reply {
        let reply = self.u64(node).u64(metadata.size()).u64(metadata.blocks());
        let reply = reply
            .u64(metadata.atime() as u64)
            .u64(metadata.mtime() as u64)
            .u64(metadata.ctime() as u64);
        let reply = reply
            .u32(metadata.atime_nsec() as u32)
            .u32(metadata.mtime_nsec() as u32);
        let reply = reply.u32(metadata.ctime_nsec() as u32).u32(metadata.mode());
        let reply = reply
            .u32(metadata.nlink() as u32)
            .u32(metadata.uid())
            .u32(metadata.gid());
        reply.u32(0).u32(4096).u32(0)
    }

    /// The reply to a lookup or creation. Its cache timeouts are zero, so the kernel repeats every lookup.
    pub fn entry(node: u64, metadata: &Metadata) -> Reply {
        Reply::default().u64(node).zeros(32).attributes(node, metadata)
    }

    /// The reply to GETATTR or SETATTR.
    pub fn attribute(node: u64, metadata: &Metadata) -> Reply {
        Reply::default().zeros(16).attributes(node, metadata)
    }

    /// Appends the handle of an opened file.
    pub fn opened(self, handle: u64) -> Reply {
        self.u64(handle).u32(DIRECT_IO).u32(0)
    }

    /// The reply to OPENDIR.
    pub fn opened_dir(handle: u64) -> Reply {
        Reply::default().u64(handle).zeros(8)
    }

    /// The reply to WRITE.
    pub fn written(bytes: u32) -> Reply {
        Reply::default().u32(bytes).u32(0)
    }

    /// The reply to STATFS.
    pub fn statfs(stats: &rustix::fs::StatVfs) -> Reply {
        let reply = Reply::default()
            .u64(stats.f_blocks)
            .u64(stats.f_bfree)
            .u64(stats.f_bavail);
        let reply = reply
            .u64(stats.f_files)
            .u64(stats.f_ffree)
            .u32(stats.f_bsize as u32);
        reply.u32(255).u32(stats.f_frsize as u32).zeros(28)
    }

    /// Appends a directory entry if the reply stays within `capacity` bytes, and returns whether it did.
    /// `next` is the offset of the following entry.
    pub fn add_dir_entry(&mut self, node: u64, next: u64, kind: u32, name: &OsStr, capacity: usize) -> bool {
        let length = (24 + name.len()).next_multiple_of(8);
        if self.0.len() + length > capacity {
            return false;
        }
        let entry = Reply::default()
            .u64(node)
            .u64(next)
            .u32(name.len() as u32)
            .u32(kind);
        self.0.extend(entry.0);
        self.0.extend(name.as_bytes());
        self.0.resize(self.0.len() + length - 24 - name.len(), 0);
        true
    }

    /// Encodes the reply with its header. `error` is 0 or a positive errno.
    pub fn message(self, unique: u64, error: i32) -> Vec<u8> {
        let length = 16 + self.0.len() as u32;
        let mut message = Reply::default().u32(length).u32((-error) as u32).u64(unique).0;
        message.extend(self.0);
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_requests_and_encodes_replies_with_kernel_sizes() {
        let mut bytes = Vec::new();
        bytes.extend(48_u32.to_ne_bytes());
        bytes.extend(opcode::LOOKUP.to_ne_bytes());
        bytes.extend(7_u64.to_ne_bytes());
        bytes.extend(1_u64.to_ne_bytes());
        bytes.extend([0; 16]);
        bytes.extend(b"name\0");
        let (header, mut request) = Request::new(&bytes).expect("decode request");
        assert_eq!(
            (header.opcode, header.unique, header.node),
            (opcode::LOOKUP, 7, 1)
        );
        assert_eq!(request.name(), Some(OsStr::new("name")));
        assert_eq!(request.u32(), None);
        assert!(Request::new(&bytes[..30]).is_none());

        let cwd = std::fs::metadata(".").expect("stat");
        assert_eq!(Reply::init(0).0.len(), 64);
        assert_eq!(Reply::entry(2, &cwd).0.len(), 128);
        assert_eq!(Reply::attribute(2, &cwd).0.len(), 104);
        assert_eq!(Reply::done().opened(1).0.len(), 16);
        assert_eq!(Reply::opened_dir(1).0.len(), 16);
        let space = rustix::fs::statvfs(".").expect("statvfs");
        assert_eq!(Reply::statfs(&space).0.len(), 80);
        let mut list = Reply::done();
        assert!(list.add_dir_entry(2, 1, 8, OsStr::new("abc"), 100));
        assert_eq!(list.0.len(), 32);
        assert!(!list.add_dir_entry(2, 1, 8, OsStr::new("abc"), 60));
        let message = Reply::written(3).message(9, 0);
        assert_eq!(message[..4], 24_u32.to_ne_bytes());
    }
}
