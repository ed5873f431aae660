//! Tracks since when this member has been connected to each peer, for other threads to read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use metastore_core::member::membership_rules::{Contact, HEALTHY_AFTER};
use parking_lot::Mutex;

/// The start of the current connection to each member. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerConnectivity(Arc<Mutex<BTreeMap<u64, Instant>>>);

impl PeerConnectivity {
    /// Records that there is a connection. Replacing one connection with another does not count as an interruption.
    pub(super) fn connected(&self, id: u64) {
        self.0.lock().entry(id).or_insert_with(Instant::now);
    }

    /// Records that there is no longer a connection.
    pub(super) fn disconnected(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    /// How this member is connected to another one.
    pub(crate) fn get(&self, id: u64) -> Contact {
        self.at(id, Instant::now())
    }

    fn at(&self, id: u64, now: Instant) -> Contact {
        match self.0.lock().get(&id) {
            None => Contact::None,
            Some(since) if now.saturating_duration_since(*since) < HEALTHY_AFTER => Contact::Fresh,
            Some(_) => Contact::Lasting,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_lasting_after_a_while_unless_it_was_interrupted() {
        let connectivity = PeerConnectivity::default();
        assert_eq!(connectivity.get(2), Contact::None);
        connectivity.connected(2);
        assert_eq!(connectivity.get(2), Contact::Fresh);
        let later = Instant::now() + HEALTHY_AFTER;
        connectivity.connected(2);
        assert_eq!(
            connectivity.at(2, later),
            Contact::Lasting,
            "it was replaced"
        );
        connectivity.disconnected(2);
        assert_eq!(connectivity.at(2, later), Contact::None);
        connectivity.connected(2);
        assert_eq!(connectivity.get(2), Contact::Fresh);
    }
}
