//! Tracks since when this member has been connected to each peer and how far away it is, for other threads to read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metastore_core::member::membership_rules::{Contact, HEALTHY_AFTER};
use parking_lot::Mutex;

use super::tunnel::WantedTunnels;
use crate::overload::Distance;

/// The start of the current connection to each member. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerConnectivity {
    since: Arc<Mutex<BTreeMap<u64, Instant>>>,
    round_trips: Arc<Mutex<BTreeMap<u64, Duration>>>,
    /// The members that this one reaches through tunnels.
    tunnels: Arc<Mutex<BTreeMap<u64, WantedTunnels>>>,
    /// The longest round trip to a connected member.
    pub(crate) distance: Distance,
}

impl PeerConnectivity {
    /// Records that there is a connection. Replacing one connection with another does not count as an interruption.
    pub(super) fn connected(&self, id: u64) {
        self.since.lock().entry(id).or_insert_with(Instant::now);
    }

    /// Records that there is no longer a connection.
    pub(super) fn disconnected(&self, id: u64) {
        self.since.lock().remove(&id);
        self.round_trips.lock().remove(&id);
        self.set_tunnels(id, None);
        self.update_distance();
    }

    pub(super) fn set_tunnels(&self, id: u64, tunnels: Option<WantedTunnels>) {
        let mut all = self.tunnels.lock();
        all.remove(&id);
        all.extend(tunnels.map(|it| (id, it)));
    }

    /// Where to ask for a tunnel, if the current connection to this member is one.
    pub(super) fn tunnels(&self, id: u64) -> Option<WantedTunnels> {
        self.tunnels.lock().get(&id).cloned()
    }

    pub(super) fn set_round_trip(&self, id: u64, round_trip: Duration) {
        self.round_trips.lock().insert(id, round_trip);
        self.update_distance();
    }

    fn update_distance(&self) {
        self.distance.set(
            self.round_trips
                .lock()
                .values()
                .copied()
                .max()
                .unwrap_or_default(),
        );
    }

    /// How this member is connected to another one.
    pub(crate) fn get(&self, id: u64) -> Contact {
        self.at(id, Instant::now())
    }

    fn at(&self, id: u64, now: Instant) -> Contact {
        match self.since.lock().get(&id) {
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
