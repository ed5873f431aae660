//! Tracks since when this member has been connected to each peer and how far away it is, for other threads to read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metastore_core::member::membership_rules::{Contact, HEALTHY_AFTER};
use parking_lot::Mutex;

use super::inbound_streams::InboundStreams;
use super::tunnel::WantedTunnels;
use crate::overload::Distance;

/// The current connection to each member. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerConnectivity {
    links: Arc<Mutex<BTreeMap<u64, Link>>>,
    /// The longest round trip to a connected member.
    pub(crate) distance: Distance,
    pub(super) inbound: InboundStreams,
}

#[derive(Debug, Default)]
struct Link {
    since: Option<Instant>,
    round_trip: Duration,
    /// Set if this member reaches the other one through a tunnel.
    tunnels: Option<WantedTunnels>,
}

impl PeerConnectivity {
    /// Records that there is a connection. Replacing one connection with another does not count as an interruption.
    pub(super) fn connected(&self, id: u64) {
        let mut links = self.links.lock();
        let link = links.entry(id).or_default();
        link.since.get_or_insert_with(Instant::now);
    }

    /// Records that there is no longer a connection.
    pub(super) fn disconnected(&self, id: u64) {
        let mut links = self.links.lock();
        links.remove(&id);
        self.update_distance(&links);
    }

    pub(super) fn set_tunnels(&self, id: u64, tunnels: Option<WantedTunnels>) {
        self.links.lock().entry(id).or_default().tunnels = tunnels;
    }

    /// Where to ask for a tunnel, if the current connection to this member is one.
    pub(super) fn tunnels(&self, id: u64) -> Option<WantedTunnels> {
        self.links.lock().get(&id)?.tunnels.clone()
    }

    pub(super) fn set_round_trip(&self, id: u64, round_trip: Duration) {
        let mut links = self.links.lock();
        links.entry(id).or_default().round_trip = round_trip;
        self.update_distance(&links);
    }

    fn update_distance(&self, links: &BTreeMap<u64, Link>) {
        let longest = links.values().map(|it| it.round_trip).max();
        self.distance.set(longest.unwrap_or_default());
    }

    /// How this member is connected to another one.
    pub(crate) fn get(&self, id: u64) -> Contact {
        self.at(id, Instant::now())
    }

    fn at(&self, id: u64, now: Instant) -> Contact {
        match self.links.lock().get(&id).and_then(|it| it.since) {
            None => Contact::None,
            Some(since) if now.saturating_duration_since(since) < HEALTHY_AFTER => Contact::Fresh,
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
