//! The options of a WAL, and the sizes of segments that they allow.

/// The options of a WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalOptions {
    /// The largest size of prepared segments in bytes. A batch that does not fit into the current segment starts the next one.
    pub segment_bytes: u64,
    /// Their size at a start and while writes are rare, unless `segment_bytes` is less. It must not be 0.
    pub segment_bytes_min: u64,
    /// Whether to fsync. Without fsync nothing is durable, and a machine crash may leave the WAL unusable.
    pub sync: bool,
    /// The bytes of entries that [`Wal::open`](super::Wal::open) may return. See
    /// [`Replayed::is_too_long`](super::Replayed::is_too_long).
    pub replay_bytes_max: u64,
}

impl WalOptions {
    /// The size of a spare that should hold `wanted` bytes.
    pub(crate) fn spare_bytes(&self, wanted: u64) -> u64 {
        let rounded = wanted.max(1).next_multiple_of(self.segment_bytes_min);
        rounded.min(self.segment_bytes)
    }
}

impl Default for WalOptions {
    fn default() -> WalOptions {
        WalOptions {
            segment_bytes: 64 << 20,
            segment_bytes_min: 1 << 20,
            sync: true,
            replay_bytes_max: u64::MAX,
        }
    }
}
