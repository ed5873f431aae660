//! Counts what a store has done, for metrics. The counts are local, and affect no response.

/// The operations since the counts were last taken. Those in transactions count too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    /// Puts.
    pub puts: u64,
    /// The size of their keys and values, in bytes.
    pub put_bytes: u64,
    /// Deletes of a key or a range. As in etcd, each key of an ended lease is one.
    pub deletes: u64,
    /// Ranges in transactions that went through the log.
    pub ranges: u64,
    /// Records that compactions have removed.
    pub compacted_records: u64,
}
