//! Draws requests about keys and leases. They use few keys and ids, and numbers from the newest state, so that they
//! collide with each other and hit the edges of each rule.

use std::time::Duration;

use metastore_core::api::command::Request;
use metastore_core::api::lease::LeaseRequestKind;
use metastore_core::member::admission::lease_ttl_seconds_min;
use metastore_proto::etcdserverpb::compare::TargetUnion;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::PREFIX;
use crate::clients::client::Client;
use crate::reference::Model;

/// The source of one request.
pub(super) struct Draw<'a> {
    pub(super) client: &'a mut Client,
    /// The newest committed state.
    pub(super) model: Model,
    /// The number of keys that this world has beside the usual few.
    pub(super) many_keys: u64,
}

impl Draw<'_> {
    /// True with a probability of `permille` in 1,000.
    pub(super) fn odds(&mut self, permille: u64) -> bool {
        self.client.rng.permille(permille)
    }

    pub(super) fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.client.rng.index(all.len())].clone()
    }

    /// A key that this workload may write.
    pub(super) fn key(&mut self) -> Vec<u8> {
        let number = self.client.rng.between(0, self.many_keys);
        let name = match self.client.rng.index(4) {
            0 if self.many_keys > 0 => format!("n{number:02}"),
            // Keys with a long or very long common prefix take other paths through the key index.
            1 if self.many_keys > 0 => format!(
                "b/{}/{number}",
                "long".repeat(if number.is_multiple_of(4) { 70 } else { 8 })
            ),
            // The first sixteen bytes of a key are compared as numbers.
            2 if self.many_keys == 6 => format!(
                "a/{}{}",
                "5".repeat(2 * number as usize),
                self.pick(&[4, 6])
            ),
            _ => self
                .pick(&["a", "a\0", "a/1", "ab", "b", "c", "d"])
                .to_owned(),
        };
        [PREFIX, name.as_bytes()].concat()
    }

    /// A key and a range end, which may lie below the key.
    pub(super) fn interval(&mut self) -> (Vec<u8>, Vec<u8>) {
        let (key, other) = (self.key(), self.key());
        match self.client.rng.index(100) {
            0 => (Vec::new(), Vec::new()),
            1..45 => (key, Vec::new()),
            45..60 => (key, vec![0]),
            60..70 => (key, other),
            _ => (key.clone().min(other.clone()), key.max(other)),
        }
    }

    /// An interval that may include the keys of other clients.
    pub(super) fn read_interval(&mut self) -> (Vec<u8>, Vec<u8>) {
        match self.odds(100) {
            true => (vec![self.pick(b"\0hk")], vec![0]),
            false => self.interval(),
        }
    }

    /// A revision around the compact revision, around the newest one, or between them.
    pub(super) fn revision(&mut self) -> i64 {
        let (oldest, newest) = (
            self.model.kv.compact_revision().max(0),
            self.model.kv.revision(),
        );
        let between = self
            .client
            .rng
            .between(oldest.unsigned_abs(), newest.unsigned_abs());
        self.pick(&[oldest, newest, between.cast_signed(), between.cast_signed()])
            + self.pick(&[-1, 0, 0, 1])
    }

    pub(super) fn lease(&mut self) -> i64 {
        self.pick(&[1, 1, 2, 3, -7])
    }

    pub(super) fn put(&mut self) -> PutRequest {
        let (ignore_value, ignore_lease) = (self.odds(80), self.odds(80));
        let (has_value, has_lease) = (
            self.odds(if ignore_value { 100 } else { 950 }),
            self.odds(if ignore_lease { 100 } else { 300 }),
        );
        let key = if self.odds(5) { Vec::new() } else { self.key() };
        let mut value = if has_value {
            self.client.value()
        } else {
            Vec::new()
        };
        if self.odds(15) {
            // An overwrite that adds more than 2 KiB may not use the reserve of a quota.
            let old = self
                .model
                .kv
                .newest()
                .get(&key[..])
                .map_or(0, |it| it.value.len());
            value.resize(old + 2048 + self.pick(&[0, 1]), b'+');
        }
        PutRequest {
            key,
            value,
            lease: self.lease() * i64::from(has_lease),
            prev_kv: self.odds(300),
            ignore_value,
            ignore_lease,
        }
    }

    pub(super) fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = self.interval();
        DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.odds(400),
        }
    }

    pub(super) fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.read_interval();
        let [
            revision,
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        ] = [250, 60, 60, 60, 60].map(|permille| self.revision() * i64::from(self.odds(permille)));
        let [sort_order, sort_target] = [3, 5].map(|known| match self.client.rng.index(100) {
            0 => known,
            1..60 => 0,
            _ => self.pick(&[0, 1, 2, 3, 4]) % known,
        });
        RangeRequest {
            key,
            range_end,
            limit: self.pick(&[0, 0, 0, 1, 2, 5, -1]),
            revision,
            sort_order,
            sort_target,
            serializable: self.odds(600),
            keys_only: self.odds(200),
            count_only: self.odds(100),
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        }
    }

    /// A transaction with nested ones down to `depth`. A quarter only read.
    pub(super) fn txn(&mut self, depth: u64) -> TxnRequest {
        let compare = (0..self.pick(&[0, 1, 1, 2]))
            .map(|_| self.compare())
            .collect();
        let only_reads = self.odds(250);
        let [success, failure] = [[0, 1, 1, 2, 3, 4], [0, 0, 1, 1, 1, 2]].map(|lengths| {
            let operations = (0..self.pick(&lengths)).map(|_| match self.client.rng.index(100) {
                _ if only_reads => Some(Op::RequestRange(self.range())),
                0 => None,
                1..12 if depth > 0 => Some(Op::RequestTxn(self.txn(depth - 1))),
                12..35 => Some(Op::RequestRange(self.range())),
                35..50 => Some(Op::RequestDeleteRange(self.delete())),
                _ => Some(Op::RequestPut(self.put())),
            });
            operations.map(|request| RequestOp { request }).collect()
        });
        TxnRequest {
            compare,
            success,
            failure,
        }
    }

    /// Either many puts, which make later deletes large, or a put with so many reads that it may cost too much.
    pub(super) fn batch(&mut self) -> TxnRequest {
        let (lease, is_costly) = (self.lease() * i64::from(self.odds(500)), self.odds(300));
        let mut keys: Vec<Vec<u8>> = (0..if is_costly { 1 } else { 30 })
            .map(|_| self.key())
            .collect();
        keys.sort_unstable();
        keys.dedup();
        let puts = keys.into_iter().map(|key| {
            Op::RequestPut(PutRequest {
                key,
                lease,
                ..PutRequest::default()
            })
        });
        let all = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            ..RangeRequest::default()
        };
        let reads = vec![
            Op::RequestRange(all);
            if is_costly {
                self.client.rng.index(25)
            } else {
                0
            }
        ];
        let success = puts
            .chain(reads)
            .map(|it| RequestOp { request: Some(it) })
            .collect();
        TxnRequest {
            success,
            ..TxnRequest::default()
        }
    }

    pub(super) fn announcement(&mut self) -> TxnRequest {
        let put = PutRequest {
            key: [
                PREFIX,
                self.pick(&["", "a", "c"]).as_bytes(),
                b"compact_rev_key",
            ]
            .concat(),
            value: self
                .pick(&[
                    "7",
                    "7",
                    "7",
                    "",
                    "x",
                    "12345678901234567890",
                    "123456789012345678901",
                ])
                .into(),
            ..PutRequest::default()
        };
        TxnRequest {
            success: vec![RequestOp {
                request: Some(Op::RequestPut(put)),
            }],
            ..self.txn(0)
        }
    }

    /// A compare that is close to being true or false, and whose value sometimes is not that of its target.
    fn compare(&mut self) -> Compare {
        let (key, range_end) = self.read_interval();
        let kv = self
            .model
            .kv
            .newest()
            .get(&key[..])
            .map(|it| (**it).clone())
            .unwrap_or_default();
        let off = self.pick(&[-1, 0, 0, 1]);
        let values = [
            TargetUnion::Version(kv.version + off),
            TargetUnion::CreateRevision(kv.create_revision + off),
            TargetUnion::ModRevision(kv.mod_revision + off),
            TargetUnion::Value(
                kv.value
                    .into_iter()
                    .chain((off > 0).then_some(b'+'))
                    .take(300)
                    .collect(),
            ),
            TargetUnion::Lease(kv.lease + off),
        ];
        let target = self.pick(&[0, 1, 2, 3, 4]);
        let target_union = match self.odds(30) {
            true => Some(self.pick(&values)).filter(|_| self.odds(500)),
            false => values
                .into_iter()
                .zip(0..)
                .find_map(|(value, at)| (at == target).then_some(value)),
        };
        let is_unknown = self.odds(20);
        let result = self.pick(&[0, 0, 1, 2, 3]) + 4 * i32::from(self.odds(10));
        Compare {
            result,
            target: if is_unknown { 9 } else { target },
            key,
            range_end,
            target_union,
        }
    }

    pub(super) fn compaction(&mut self) -> Request {
        Request::Compact(CompactionRequest {
            revision: self.revision(),
            physical: self.odds(300),
        })
    }

    pub(super) fn lease_change(&mut self) -> Request {
        let id = self.lease() * i64::from(!self.odds(20));
        let world = &self.client.cluster.world;
        let shortest =
            lease_ttl_seconds_min(world.heartbeat(), Duration::from_millis(world.election_ms));
        assert_eq!(
            shortest.unsigned_abs(),
            (world.election_ms * 3).div_ceil(2000),
            "a lease outlives an election"
        );
        match self.odds(700) {
            true => Request::LeaseGrant(LeaseGrantRequest {
                id,
                ttl: self.pick(&[-1, 1, shortest, 4, 5, 6, 7, 9_000_000_001]),
            }),
            false => Request::LeaseRevoke(LeaseRevokeRequest { id }),
        }
    }

    pub(super) fn lease_query(&mut self) -> LeaseRequestKind {
        let id = self.lease();
        self.pick(&[
            LeaseRequestKind::Renew(id),
            LeaseRequestKind::TimeToLive(id),
            LeaseRequestKind::List,
        ])
    }
}
