//! The flight recorder: encodes the inputs of a member, and replays them.
//!
//! A recording is a sequence of segments. Each segment has a [`Base`], which is a checkpoint with the log after it,
//! followed by the [`Event`]s since then. One step of the member is recorded as its input, the entries that it
//! appended, and the [`Status`] afterwards.
//!
//! From any base, [`Replay`] applies the recorded entries and compares the state with each status. The first base of a
//! process is the data that the member started from. From that base, the replay also feeds the inputs to a new member,
//! which must behave identically. Later bases do not allow this, because they lack raft's timers and the progress of
//! the followers.
//!
//! Bases and events are stored as frames: a length and a CRC-32C of the rest, each four little-endian bytes, then a tag
//! and a value. Only the release that wrote a recording needs to be able to read it.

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
