//! Watch: delivers key changes to clients in revision order.
//!
//! Each thread that serves client connections has one hub. A hub reads only published views, so watchers never slow
//! down the writer. A view includes the event log, and the revisions that a new view adds are sent to the synced
//! watchers. Unsynced watchers read older revisions from the same log, or from the history of their key.

mod catch_up;
mod config;
pub(crate) mod event;
mod hub;
mod index;
mod intervals;
mod large_revision;
mod progress_windows;
mod response;
mod stream;
mod streams;
mod view_queue;
mod watcher;

pub use config::HubConfig;
pub use hub::{Hub, INVALID_WATCH_ID, Next, StreamKey};
pub use response::{Content, Events, Response};
pub use streams::{StreamEnd, ViewSource, WatchStreams};
pub use view_queue::ViewQueue;
pub use watcher::requested_range;

#[cfg(test)]
mod tests;
