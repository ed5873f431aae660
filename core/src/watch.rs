//! Watch: sends changes of keys to clients, in order of revision.
//!
//! There is one hub for each thread that serves client connections. A hub only reads published views, so watchers cost
//! the writer nothing. A view includes the event log. The revisions that a new view adds are sent to synced watchers.
//! Unsynced watchers read older revisions from the same log, or from the histories of their keys.

mod catch_up;
mod config;
pub(crate) mod event;
mod hub;
mod index;
mod intervals;
mod large_revision;
mod response;
mod stream;
mod streams;
mod view_queue;
mod watcher;

pub use config::HubConfig;
pub use hub::{Hub, Next, StreamKey};
pub use response::{Content, Events, Response};
pub use streams::{StreamsEnded, ViewSource, WatchStreams};
pub use view_queue::ViewQueue;
pub use watcher::requested_range;

#[cfg(test)]
mod tests;
