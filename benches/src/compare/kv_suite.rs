//! The rows of the comparison that use the KV service. Each row is a workload and the store that it needs.

use crate::arguments::SuiteName;
use crate::client::request::RangeOptions;
use crate::workloads::kv::RequestKind;

/// One workload, run against each server.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) kind: RequestKind,
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    pub(crate) store: Store,
}

/// The data of the servers before the workload starts: keys of 16 bytes with values of 256 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Store {
    /// 10,000 keys.
    Small,
    /// One million keys, or as many as the command line says.
    Large,
}

pub(crate) fn rows(name: SuiteName) -> &'static [Row] {
    match name {
        SuiteName::Kv => KV,
        SuiteName::Watch
        | SuiteName::Lease
        | SuiteName::Stm
        | SuiteName::Streams
        | SuiteName::Cluster
        | SuiteName::Light
        | SuiteName::WatchCache
        | SuiteName::SickMember
        | SuiteName::Storage
        | SuiteName::Memory
        | SuiteName::Network => &[],
    }
}

pub(crate) const KEY_BYTES: usize = 16;
pub(crate) const VALUE_BYTES: usize = 256;
pub(crate) const SMALL_KEYS: u64 = 10_000;

pub(crate) const LINEARIZABLE: RangeOptions = RangeOptions {
    limit: 0,
    serializable: false,
    count_only: false,
};
pub(crate) const SERIALIZABLE: RangeOptions = RangeOptions {
    serializable: true,
    ..LINEARIZABLE
};
const HUNDRED: RangeOptions = RangeOptions {
    limit: 100,
    ..LINEARIZABLE
};

const PUT: Row = Row {
    name: "put",
    kind: RequestKind::Put,
    clients: 100,
    connections: 10,
    store: Store::Small,
};
const ONE_CLIENT: Row = Row {
    clients: 1,
    connections: 1,
    ..PUT
};

const KV: &[Row] = &[
    PUT,
    Row {
        name: "put, 1 client",
        ..ONE_CLIENT
    },
    Row {
        name: "put, 1000 clients",
        clients: 1000,
        ..PUT
    },
    Row {
        name: "range of one key, linearizable",
        kind: RequestKind::Range {
            keys: 1,
            options: LINEARIZABLE,
        },
        ..PUT
    },
    Row {
        name: "range of one key, serializable",
        kind: RequestKind::Range {
            keys: 1,
            options: SERIALIZABLE,
        },
        ..PUT
    },
    Row {
        name: "range of one key, linearizable, 1 client",
        kind: RequestKind::Range {
            keys: 1,
            options: LINEARIZABLE,
        },
        ..ONE_CLIENT
    },
    Row {
        name: "range of 100 keys, limit 100",
        kind: RequestKind::Range {
            keys: 100,
            options: HUNDRED,
        },
        ..PUT
    },
    Row {
        name: "txn of 10 puts",
        kind: RequestKind::TxnPut { operations: 10 },
        ..PUT
    },
    Row {
        name: "mixed, 90 % reads",
        kind: RequestKind::Mixed {
            reads: 0.9,
            options: LINEARIZABLE,
        },
        ..PUT
    },
    Row {
        name: "put, large store",
        store: Store::Large,
        ..PUT
    },
    Row {
        name: "range of one key, linearizable, large store",
        kind: RequestKind::Range {
            keys: 1,
            options: LINEARIZABLE,
        },
        store: Store::Large,
        ..PUT
    },
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{KV, SMALL_KEYS};

    #[test]
    fn row_names_are_unique_and_rows_fit_the_small_store() {
        let names: BTreeSet<&str> = KV.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), KV.len());
        assert!(
            KV.iter()
                .all(|row| row.kind.keys_per_request() <= SMALL_KEYS)
        );
        assert!(KV.iter().all(|row| row.connections <= row.clients));
    }
}
