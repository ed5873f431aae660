//! A leader that avoids leadership offers it to the other voters with each heartbeat, and hands over to the first that accepts.
//!
//! A transfer cannot be taken back, and stops all writes if its target is dead. An acceptance shows that the target runs
//! now, and only the target knows whether it drains or stops. If all members avoid leadership, none accepts.
//!
//! A successor may still be unable to keep the leadership, for example because it has a bad link. So the pause between two
//! transfers to the same process doubles.

use std::collections::BTreeMap;
use std::time::Duration;

use super::is_close;
use crate::member::context::Context;
use crate::member::{Member, Output, Report};
use crate::raft::message::Forwarded;
use crate::raft::metrics;

// These three times are in election timeouts.

const PAUSE_MIN: u32 = 1;
const PAUSE_MAX: u32 = 256;
/// A pause is forgotten if no transfer follows for this long after its end.
const FORGET_AFTER: u32 = 10;

/// What decides whether this member makes an offer.
#[derive(Default)]
pub(crate) struct Offers {
    offered_at: Duration,
    /// By the id of a recent successor.
    pauses: BTreeMap<u64, Pause>,
}

#[derive(Default)]
struct Pause {
    until: Duration,
    timeouts: u32,
}

impl Offers {
    /// Records that a peer has exited. Its next process starts without a pause.
    pub(crate) fn handle_gone(&mut self, peer: u64) {
        self.pauses.remove(&peer);
    }

    fn begin_pause(&mut self, cx: &Context, peer: u64) {
        let timeout = cx.config.election_timeout;
        self.pauses
            .retain(|_, it| cx.now < it.until + timeout * FORGET_AFTER);
        let pause = self.pauses.entry(peer).or_default();
        pause.timeouts = (2 * pause.timeouts).clamp(PAUSE_MIN, PAUSE_MAX);
        pause.until = cx.now + timeout * pause.timeouts;
    }
}

impl Member {
    pub(super) fn offer_leadership(&mut self) {
        let (now, term) = (self.cx.now, self.cx.term());
        let offers = &mut self.requests.leader_transfer.offers;
        if self.cx.config.avoids_leadership
            && self.cluster.check_quorum.is_at_heartbeat(&self.cx)
            && std::mem::replace(&mut offers.offered_at, now) < now
        {
            for to in self.successors() {
                self.cx.send(to, 0, Forwarded::LeadershipOffer { term });
            }
        }
    }

    /// Accepts the offer of the leader of `term`, unless this member should not lead either.
    pub(in crate::member) fn handle_offer(&mut self, leader: u64, term: u64) {
        let cx = &self.cx;
        let is_willing = !cx.config.avoids_leadership && self.condition().may_lead();
        let is_current = cx.published.committed <= cx.applied() + cx.config.limits.transfer_entries;
        if is_willing && is_current && (cx.leader(), cx.term()) == (Some(leader), term) {
            self.cx
                .send(leader, 0, Forwarded::LeadershipAccepted { term });
        }
    }

    pub(in crate::member) fn handle_acceptance(&mut self, from: u64, term: u64) {
        let is_wanted = term == self.cx.term() && self.successors().contains(&from);
        let transfer = &mut self.requests.leader_transfer;
        if is_wanted && transfer.transfer(&self.cx, from) {
            transfer.offers.begin_pause(&self.cx, from);
            self.cx.output(Output::Report(Report::HandsOver(from)));
        }
    }

    /// The voters to which this member would hand over now. An operator's transfer and a membership change come first.
    fn successors(&self) -> Vec<u64> {
        let (cx, transfer) = (&self.cx, &self.requests.leader_transfer);
        let is_ready = cx.config.avoids_leadership
            && cx.is_leader()
            && transfer.requests.is_empty()
            && metrics::membership_is_settled(&cx.raft, &cx.state_machine.borrow());
        if !is_ready {
            return Vec::new();
        }
        let is_paused = |id| {
            transfer
                .offers
                .pauses
                .get(&id)
                .is_some_and(|it| cx.now < it.until)
        };
        cx.raft
            .voter_ids()
            .filter(|id| *id != cx.id && !is_paused(*id) && is_close(cx, *id))
            .collect()
    }
}
