//! Values that may be outside memory.
//!
//! Large values are evicted once a checkpoint has written them. A reader gets them from the [`FileSet`](super::FileSet) of its
//! view, and a member loads those that a log entry needs before it applies the entry. No response depends on where a value is.

pub(super) mod eviction;
pub mod file_set;
pub(crate) mod missing_values;
pub(super) mod value_order;
pub mod value_table;
