//! Values that may be outside memory.
//!
//! Large values are evicted once a checkpoint has written them. No response depends on where a value is. The rest of the
//! store gets at values in these ways:
//!
//! - A request that reads values calls [`Work::load`](super::work::Work::load), or `value_order` to sort or compare by them.
//! - A member asks `missing_values` what a log entry needs, and fetches that in a `batch` before it applies the entry.
//! - A response or a snapshot loads its records from the [`FileSet`](super::FileSet) of its view while it is encoded.

pub mod batch;
pub(super) mod eviction;
pub mod file_set;
pub mod missing_values;
pub(super) mod value_order;
pub mod value_table;

pub use batch::take_batch;
