//! Builds one revision of the reference model.

use super::*;

/// A revision in progress.
pub(super) struct Edit<'m> {
    model: &'m mut Model,
    map: Map,
    events: Vec<Event>,
}

impl<'m> Edit<'m> {
    pub(super) fn new(model: &'m mut Model) -> Edit<'m> {
        let map = model.now().clone();
        Edit {
            model,
            map,
            events: Vec::new(),
        }
    }

    pub(super) fn run(&mut self, taken: &SelectedBranch) -> TxnResult {
        let next = self.model.revision + 1;
        let mut responses = Vec::new();
        for op in &taken.ops {
            let (revision, result) = match op {
                Step::Plain(Operation::Put(put)) => {
                    let before = self.put(put).filter(|_| put.prev_kv);
                    (next, OperationResult::Put(Put { prev_kv: before }))
                }
                Step::Plain(Operation::DeleteRange(delete)) => {
                    let keys: Vec<Bytes> = self
                        .map
                        .keys()
                        .filter(|key| range_contains(&delete.key, &delete.range_end, key))
                        .cloned()
                        .collect();
                    let removed: Vec<KeyValue> = keys.iter().map(|key| self.delete(key)).collect();
                    let deleted = removed.len() as i64;
                    let prev_kvs = if delete.prev_kv { removed } else { Vec::new() };
                    (
                        self.current(),
                        OperationResult::Deleted(Deleted { deleted, prev_kvs }),
                    )
                }
                Step::Plain(Operation::Range(request)) if request.revision <= 0 => {
                    (self.current(), OperationResult::Range(range(&self.map, request)))
                }
                Step::Plain(Operation::Range(request)) => (
                    self.current(),
                    OperationResult::Range(range(&self.model.at[&request.revision], request)),
                ),
                Step::Plain(Operation::Txn(_)) => unreachable!("resolved before"),
                Step::Nested(taken) => (0, OperationResult::Txn(self.run(taken))),
            };
            responses.push(ResponseOp {
                revision,
                result: Some(result),
            });
        }
        TxnResult {
            succeeded: taken.success,
            responses,
        }
    }

    fn current(&self) -> i64 {
        self.model.revision + i64::from(!self.events.is_empty())
    }

    fn put(&mut self, put: &PutRequest) -> Option<KeyValue> {
        let next = self.model.revision + 1;
        let before = self.map.get(&put.key).cloned();
        let old = before.clone().unwrap_or_default();
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: if before.is_some() {
                old.create_revision
            } else {
                next
            },
            mod_revision: next,
            version: old.version + 1,
            value: if put.ignore_value {
                old.value
            } else {
                put.value.clone()
            },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        self.map.insert(put.key.clone(), kv.clone());
        self.events.push(Event {
            kind: EventKind::Put,
            kv,
            prev_kv: before.clone(),
        });
        before
    }

    pub(super) fn delete(&mut self, key: &Bytes) -> KeyValue {
        let before = self.map.remove(key).expect("listed");
        let kv = KeyValue {
            key: key.clone(),
            mod_revision: self.model.revision + 1,
            ..Default::default()
        };
        self.events.push(Event {
            kind: EventKind::Delete,
            kv,
            prev_kv: Some(before.clone()),
        });
        before
    }

    pub(super) fn finish(self) {
        if !self.events.is_empty() {
            self.model.revision += 1;
            self.model.at.insert(self.model.revision, self.map);
            self.model.events.insert(self.model.revision, self.events);
        }
    }
}
