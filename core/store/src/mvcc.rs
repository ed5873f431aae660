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
//! The modules import in one direction. A module that adds methods to [`View`] or [`Store`] comes after that type:
//!
//! 1. [`record`], its encoding, and the collections of records: [`history`], [`keyspace`] and [`event_log`].
//! 2. [`values`], which deals with the values that are not in memory, and [`work`].
//! 3. [`view`], and what reads one: ranges, [`events`], hashes and usage.
//! 4. [`store`], and what changes it: writes, [`txn`], compaction and eviction.
//! 5. [`missing_values`], which tries a write to find the values that it needs, and [`response`], which encodes what a read
//!    has found.

mod bulk_delete;
pub mod changes;
mod compaction;
mod compaction_cursor;
mod crc;
pub(crate) mod encoding;
pub mod event_log;
pub mod events;
mod eviction;
mod eviction_cursor;
pub(crate) mod footprint;
mod hash;
pub mod history;
pub mod keyspace;
pub mod leases;
pub mod missing_values;
pub mod operations;
mod prefix_sizes;
pub(crate) mod range;
pub mod record;
mod repack;
pub mod response;
mod retained;
pub mod store;
pub(crate) mod stored;
pub mod txn;
mod usage;
mod validate;
pub mod values;
pub mod view;
pub mod work;
pub(crate) mod write;
mod write_cost;

pub(crate) use bulk_delete::{BulkDelete, BulkDeleteResponse};
pub use changes::{Change, Changes};
pub use compaction::CompactionProgress;
pub use events::{Events, RevisionEvents};
pub use hash::Compaction;
pub use prefix_sizes::PrefixSizes;
pub use range::is_in_key_order;
pub use record::Record;
pub use response::lazy_message::LazyMessage;
pub use response::range_stream::RangeStream;
pub use response::selection::{RangeSelection, TxnSelection};
pub use store::{COMPACTIONS_MAX, Store};
pub use values::INLINE_BYTES_MAX;
pub use values::file_set::{Damage, FileSet, ValueError, Wait};
pub use values::piece::{Load, Piece};
pub use view::View;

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
