//! Values that may be outside memory.
//!
//! Large values are evicted once a checkpoint has written them. No response depends on where a value is. This module works
//! on records, and knows neither views nor the store. Apart from [`Record`](super::Record), only it reads whether a record is
//! evicted. The others use these operations:
//!
//! | To do this | Use |
//! |---|---|
//! | Take the fast path if the values are at hand | [`needs_files`] |
//! | Read values from the files of a view | [`FileSet`](file_set::FileSet) |
//! | Encode a response now, and read its values later | [`Piece`](piece::Piece) |
//! | Have a disk thread or a peer fetch values | [`unloaded`], [`take_batch`], [`places`], [`fetched`] |
//! | Compare or sort by values that do not fit into memory together | `ComparedValues`, `value_order` |
//! | Count the values in memory, or move them to a file | `Residency`, [`is_evictable`] |

mod batch;
pub(super) mod demand;
pub mod file_set;
pub(super) mod piece;
mod residency;
pub(super) mod value_order;
pub mod value_table;

pub use batch::{fetched, needs_files, places, take_batch, unloaded};
pub(crate) use demand::ComparedValues;
pub use demand::{MissingValues, Purpose};
pub(crate) use residency::Evictions;
pub use residency::{INLINE_BYTES_MAX, Residency, is_evictable};
