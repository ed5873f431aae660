//! The flight recorder: the inputs of a member as bytes, and their replay.
//!
//! A recording is a sequence of segments. Each has a [`Base`], which is a checkpoint with the log after it, and the
//! [`Event`]s since then. One step of the member is an input, the entries that it appends, and the [`Status`] after it.
//!
//! From any base, [`Replay`] applies the recorded entries and compares the state with each status. The first base of a
//! process is what the member was started with. From there it also gives the inputs to a new member, which must do the
//! same again. A later base cannot serve for that: raft's timers and the progress of its followers are not in it.
//!
//! Both are frames: the length and the CRC-32C of the rest, each in four little-endian bytes, a tag, and a value. Only
//! the release that wrote them has to read them.

mod event;
mod frame;
mod replay;
mod segment_start;

pub use event::{Event, Status, record_entries, record_gap, record_input, record_panic};
pub use frame::{FRAME_HEAD_BYTES, RecordingError, frame_len};
pub use replay::{Progress, Replay};
pub use segment_start::{Base, BaseDecoder, LoadedBase};

#[cfg(test)]
mod tests;
