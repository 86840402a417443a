//! Fuzzes the reader of etcd snapshots. A file is either rejected, or imports into a consistent key space.
//!
//! A snapshot is much larger than an input, so the input is a list of patches to a valid one.

use std::sync::LazyLock;

use etcd_snapshot::{Export, Snapshot};
use machine::command::{BATCH_FORMAT, Body, Compact, DeleteRangeRequest, LeaseGrant, PutRequest, Restore};
use machine::outcome::CommandResult;
use machine::{Batch, Command, LogPosition, MemView};

use super::fixture::SPACE;

const PAGE_BYTES: usize = 4096;

/// A snapshot with a branch page, multi-page leaves, a delete, leases and a compact revision.
static VALID: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut view = MemView::default();
    let put = |key: &'static str, value_bytes, lease| {
        let value = vec![b'v'; value_bytes].into();
        Body::Put(PutRequest {
            key: key.into(),
            value,
            lease,
            ..PutRequest::default()
        })
    };
    let grant = |id| Body::LeaseGrant(LeaseGrant { id, ttl_s: 60 });
    let delete = Body::DeleteRange(DeleteRangeRequest {
        key: "a".into(),
        ..DeleteRangeRequest::default()
    });
    let compact = Body::Compact(Compact { revision: 3 });
    let writes = [
        put("a", 1, 0),
        put("a", 1, 5),
        put("b", 1, -5),
        put("c", 16_300, 0),
        delete,
        put("a", 1, 5),
    ];
    for body in [grant(5), grant(-5)].into_iter().chain(writes).chain([compact]) {
        apply(&mut view, body);
    }
    let mut export = Export::new(SPACE);
    let mut file = Vec::new();
    while let Some(chunk) = export.step(&view).expect("in-memory view") {
        file.extend(chunk.data);
    }
    file
});

fn apply(view: &mut MemView, body: Body) {
    let command = Command {
        slot: SPACE.slot.0.into(),
        namespace: SPACE.namespace.0,
        body: Some(body),
        ..Command::default()
    };
    let batch = Batch {
        format: BATCH_FORMAT,
        commands: vec![command],
        ..Batch::default()
    };
    let outcome = state_machine::MACHINE
        .apply(view, LogPosition::default(), &batch)
        .expect("in-memory view");
    let result = &outcome.replies[0].result;
    assert!(
        !matches!(result, Some(CommandResult::Refused(_))),
        "a validated file was rejected: {result:?}"
    );
    view.commit(&outcome.changes);
}

/// Each three bytes are a page, an offset in it, and the byte to write there. Of the remaining bytes, one
/// truncates the file, and two make the first meta page's checksum valid again.
pub fn run(bytes: &[u8]) {
    let mut file = VALID.clone();
    let (patches, rest) = bytes.as_chunks::<3>();
    let pages = file.len() / PAGE_BYTES;
    for [page, offset, byte] in patches {
        file[usize::from(*page) % pages * PAGE_BYTES + usize::from(*offset)] = *byte;
    }
    match rest {
        [length] => file.truncate(usize::from(*length) * usize::from(*length) * 2),
        [_, _] => {
            let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
            let checksum = file[16..72].iter().fold(0xcbf2_9ce4_8422_2325, step);
            file[72..80].copy_from_slice(&checksum.to_le_bytes());
        }
        _ => {}
    }
    let Ok(snapshot) = Snapshot::open(file, false) else {
        return;
    };
    let mut view = MemView::default();
    for (number, step) in (0..).zip(snapshot.steps(false)) {
        let step = Some(step.expect("the file was validated"));
        apply(
            &mut view,
            Body::Restore(Restore {
                token: 1,
                number,
                step,
            }),
        );
    }
    assert_eq!(
        state_machine::MACHINE.check(&view).expect("in-memory view"),
        [""; 0]
    );
}

/// Seeds: the valid file, and one harmless patch in each page.
pub fn seeds() -> Vec<Vec<u8>> {
    let patches =
        (0..VALID.len() / PAGE_BYTES).map(|page| vec![page as u8, 24, VALID[page * PAGE_BYTES + 24]]);
    patches.chain([Vec::new(), vec![0, 0, 0, 0, 0]]).collect()
}
