//! Tests the duplicate key check for transactions against a naive pairwise comparison.

use proptest::prelude::*;

use super::*;
use crate::command::{DeleteRangeRequest, PutRequest};

fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        Just("a"),
        Just("a\0"),
        Just("ab"),
        Just("b"),
        Just("c"),
        Just("d")
    ]
    .prop_map(Bytes::from)
}

fn end() -> impl Strategy<Value = Bytes> {
    prop_oneof![6 => Just(""), 1 => Just("\0"), 3 => Just("b"), 2 => Just("cc")].prop_map(Bytes::from)
}

fn operations(depth: u32) -> BoxedStrategy<Vec<RequestOp>> {
    let put = key().prop_map(|key| {
        Operation::Put(PutRequest {
            key,
            ..Default::default()
        })
    });
    let delete = (key(), end()).prop_map(|(key, range_end)| {
        Operation::DeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        })
    });
    let operation = match depth {
        0 => prop_oneof![3 => put, 1 => delete].boxed(),
        _ => {
            let nested = (operations(depth - 1), operations(depth - 1)).prop_map(|(success, failure)| {
                Operation::Txn(TxnRequest {
                    success,
                    failure,
                    ..Default::default()
                })
            });
            prop_oneof![3 => put, 2 => delete, 3 => nested].boxed()
        }
    };
    let operation = operation.prop_map(|operation| RequestOp {
        operation: Some(operation),
    });
    prop::collection::vec(operation, 0..4).boxed()
}

#[derive(Default)]
struct Naive {
    puts: Vec<Bytes>,
    deletes: Vec<UserRange>,
}

impl Naive {
    fn deletes_any(&self, keys: &[Bytes]) -> bool {
        keys.iter()
            .any(|key| self.deletes.iter().any(|range| range.contains(key)))
    }

    /// `None` if a key would be written twice.
    fn from_operations(operations: &[RequestOp]) -> Option<Naive> {
        let mut all = Naive::default();
        for op in operations {
            let mut op_writes = Naive::default();
            match op.operation.as_ref().expect("generated") {
                Operation::Put(put) => op_writes.puts.push(put.key.clone()),
                Operation::DeleteRange(delete) => op_writes
                    .deletes
                    .push(UserRange::new(&delete.key, &delete.range_end)),
                Operation::Txn(nested) => {
                    op_writes = Naive::from_operations(&nested.success)?;
                    let other = Naive::from_operations(&nested.failure)?;
                    op_writes.puts.extend(other.puts);
                    op_writes.deletes.extend(other.deletes);
                }
                Operation::Range(_) => {}
            }
            let twice = op_writes.puts.iter().any(|key| all.puts.contains(key));
            if twice || all.deletes_any(&op_writes.puts) || op_writes.deletes_any(&all.puts) {
                return None;
            }
            all.puts.extend(op_writes.puts);
            all.deletes.extend(op_writes.deletes);
        }
        Some(all)
    }
}

proptest! {
    #[test]
    fn duplicate_key_check_matches_pairwise_comparison(operations in operations(3)) {
        prop_assert_eq!(check_intervals(&operations).is_ok(), Naive::from_operations(&operations).is_some());
    }
}
