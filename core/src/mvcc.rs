//! The multi-version store. It holds every change of every key since the last compaction, readable at any revision.
//!
//! - [`Store`] is the only writer. It applies one request at a time and returns all effects as [`Changes`].
//! - [`View`] is the whole state at one revision. Taking one is O(1). Any thread can read it, and it never sees later
//!   writes.
//!
//! An empty store is at revision 1. Every command that changes a key takes the next revision, and all its changes share
//! it.
//!
//! A compaction only moves the compact revision. [`Store::remove_compacted`] removes the compacted records later, in small steps.
//! Responses never depend on how far that removal is; only [`Store::bytes_in_use`] does.
//!
//! Large values may be evicted from memory once a checkpoint has written them. A reader gets them from the [`FileSet`] of
//! its view, and a member loads those that a log entry needs before it applies the entry.

mod bulk_delete;
pub mod changes;
mod compaction;
mod crc;
pub(crate) mod encoding;
pub mod event_log;
pub mod events;
mod eviction;
pub mod file_set;
mod hash;
pub mod history;
pub mod keyspace;
mod lazy_message;
pub mod leases;
pub(crate) mod missing_values;
pub mod operations;
mod piece;
mod prefix_sizes;
pub(crate) mod range;
pub mod range_stream;
pub mod record;
mod retained;
mod selection;
pub mod store;
pub(crate) mod stored;
pub mod txn;
mod usage;
mod validate;
mod value_order;
pub mod value_table;
pub mod view;
pub mod work;
pub(crate) mod write;
mod write_cost;

pub(crate) use bulk_delete::{BulkDelete, BulkDeleteResponse};
pub use changes::{Change, Changes};
pub use events::{Events, RevisionEvents};
pub use file_set::{Damage, FileSet, ValueError, Wait};
pub use hash::Compaction;
pub use lazy_message::LazyMessage;
pub use piece::{Load, Piece};
pub use prefix_sizes::PrefixSizes;
pub use range::is_in_key_order;
pub use range_stream::RangeStream;
pub use record::Record;
pub use selection::{RangeSelection, TxnSelection};
pub use store::{COMPACTIONS_MAX, CompactionProgress, Store};
pub use usage::INLINE_BYTES_MAX;
pub use view::View;

pub(crate) use usage::evictable_bytes;
pub(crate) use view::NEVER_COMPACTED;

use metastore_proto::etcdserverpb::ResponseHeader;

/// A response header with only the revision set. The member fills in the other fields.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

#[cfg(test)]
pub(crate) mod generate;
#[cfg(test)]
#[allow(clippy::cast_possible_truncation)]
pub(crate) mod tests;
