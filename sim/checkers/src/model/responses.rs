//! The responses of the operations in a transaction.

use std::rc::Rc;

use metastore_core::state::concurrency;
use metastore_proto::etcdserverpb::response_op::Response;
use metastore_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp,
};

use super::{Keys, OPEN, Op, created, put, read, within};

impl Op {
    /// The expected responses of a transaction's operations, in order, if it finds `keys` at `revision`. `past` returns
    /// the keys of an earlier revision. None if a requested revision is missing. Empty for requests that are no
    /// transaction.
    pub fn responses(
        &self,
        keys: &Keys,
        revision: i64,
        past: impl FnOnce(i64) -> Option<Keys>,
    ) -> Option<Vec<ResponseOp>> {
        let succeeds = self.effect(keys, revision + 1).succeeded;
        let mut executed = Executed {
            keys: keys.clone(),
            found: revision,
            changed: false,
            responses: Vec::new(),
        };
        match self {
            Op::Txn {
                guards,
                puts,
                deletes,
            } => match guards.first() {
                Some((first, _)) if !succeeds => executed.range(first, &[]),
                _ => {
                    puts.iter()
                        .for_each(|(key, value)| executed.put(key, value, 0));
                    deletes.iter().for_each(|key| executed.delete(key, &[]));
                }
            },
            Op::ReadAndPut {
                key,
                end,
                revision,
                to,
                value,
            } => {
                executed.range_of(&past(*revision)?, key, end);
                executed.put(to, value, 0);
            }
            Op::PutAndDelete { key, value } => {
                executed.put(key, value, 0);
                executed.delete(key, OPEN);
            }
            Op::PutAndRead { key, end, value } => {
                executed.put(key, value, 0);
                executed.range(key, end);
            }
            Op::ReadTxn(read_txn) => {
                if succeeds {
                    let (key, end) = &read_txn.first;
                    match read_txn.revision {
                        0 => executed.range(key, end),
                        at => executed.range_of(&past(at)?, key, end),
                    }
                }
                executed.range(&read_txn.second.0, &read_txn.second.1);
            }
            Op::Campaign { name, lease, value } => {
                let key = concurrency::key(name, *lease);
                match created(keys, &key) {
                    0 => executed.put(&key, value, *lease),
                    _ => executed.range(&key, &[]),
                }
            }
            Op::Resign { claim, .. } if succeeds => executed.delete(claim, &[]),
            Op::PutAsOwner { key, value, .. } if succeeds => executed.put(key, value, 0),
            _ => {}
        }
        Some(executed.responses)
    }
}

/// A transaction in progress. Each operation sees the effects of those before it.
struct Executed {
    keys: Keys,
    /// The revision before it.
    found: i64,
    changed: bool,
    responses: Vec<ResponseOp>,
}

impl Executed {
    fn put(&mut self, key: &[u8], value: &[u8], lease: i64) {
        let (key, record) = put(&self.keys, key, value, lease, self.found + 1);
        self.keys.extend(record.map(|record| (key, record)));
        self.changed = true;
        self.answer(Response::ResponsePut(PutResponse {
            header: self.header(),
            prev_kv: None,
        }));
    }

    fn delete(&mut self, key: &[u8], end: &[u8]) {
        let deleted_keys = within(&self.keys, key, end).map(|(key, _)| Rc::clone(key));
        let deleted_keys: Vec<_> = deleted_keys.collect();
        self.changed |= !deleted_keys.is_empty();
        for key in &deleted_keys {
            self.keys.remove(key);
        }
        self.answer(Response::ResponseDeleteRange(DeleteRangeResponse {
            header: self.header(),
            deleted: deleted_keys.len() as i64,
            prev_kvs: Vec::new(),
        }));
    }

    fn range(&mut self, key: &[u8], end: &[u8]) {
        self.range_of(&self.keys.clone(), key, end);
    }

    fn range_of(&mut self, keys: &Keys, key: &[u8], end: &[u8]) {
        let kvs = read(keys, key, end).into_iter();
        let kvs: Vec<_> = kvs.map(Rc::unwrap_or_clone).collect();
        self.answer(Response::ResponseRange(RangeResponse {
            header: self.header(),
            count: kvs.len() as i64,
            kvs,
            more: false,
        }));
    }

    /// From its first change on, the responses have the transaction's own revision.
    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: self.found + i64::from(self.changed),
            ..ResponseHeader::default()
        })
    }

    fn answer(&mut self, response: Response) {
        self.responses.push(ResponseOp {
            response: Some(response),
        });
    }
}
