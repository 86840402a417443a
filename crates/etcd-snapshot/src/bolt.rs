//! The file format of bbolt, etcd's storage engine: a B+tree of pages for each bucket, and one more whose
//! values are the buckets. Integers are little-endian.
//!
//! ```text
//! page     id u64 | kind u16 | element count u16 | extra pages u32 | elements | keys and values
//! branch   offset u32 | key length u32 | child page u64                      (one element)
//! leaf     flags u32 | offset u32 | key length u32 | value length u32        (one element)
//! bucket   root page u64 | sequence u64 | if the root is 0, an inline leaf page
//! meta     magic u32 | version u32 | page size u32 | flags u32 | root bucket | free list page u64
//!          | page count u64 | transaction u64 | checksum u64                 (after the page header)
//! ```
//!
//! An offset counts from the start of its element. Pages 0 and 1 are meta pages, and the one with the higher
//! transaction id is current.

pub(crate) mod read;
pub(crate) mod write;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;
/// Size of a meta page's fields before the checksum.
const META_BYTES: usize = 56;

const BRANCH_PAGE: u16 = 0x01;
const LEAF_PAGE: u16 = 0x02;
const META_PAGE: u16 = 0x04;
const FREE_LIST_PAGE: u16 = 0x10;
/// The flag of a leaf element whose value is a bucket.
const BUCKET_FLAG: u32 = 0x01;

/// The checksum of a meta page: 64-bit FNV-1a.
fn checksum(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
