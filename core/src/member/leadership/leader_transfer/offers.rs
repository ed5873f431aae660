//! A leader that avoids leadership offers it to the other voters with each heartbeat, and hands over to the first that accepts.
//!
//! A transfer cannot be taken back, and stops all writes if its target is dead. An acceptance shows that the target runs
//! now, and only the target knows whether it drains or stops. If all members avoid leadership, none accepts.
//!
//! A successor may still be unable to keep the leadership, for example because it has a bad link. So the pause between two
//! transfers to the same process doubles.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{LeaderTransfer, is_close};
use crate::member::context::Context;
use crate::member::{Output, Report};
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

impl LeaderTransfer {
    /// Offers the leadership to the other voters. Call it at each heartbeat of a leader that avoids leadership.
    pub(crate) fn offer(&mut self, cx: &mut Context) {
        if std::mem::replace(&mut self.offers.offered_at, cx.now) < cx.now {
            let term = cx.term();
            for to in self.successors(cx) {
                cx.send(to, 0, Forwarded::LeadershipOffer { term });
            }
        }
    }

    /// Accepts the offer of the leader of `term`, unless this member should not lead either.
    pub(crate) fn handle_offer(cx: &mut Context, leader: u64, term: u64, may_lead: bool) {
        let is_willing = !cx.config.avoids_leadership && may_lead;
        let is_current = cx.published.committed <= cx.applied() + cx.config.limits.transfer_entries;
        if is_willing && is_current && (cx.leader(), cx.term()) == (Some(leader), term) {
            cx.send(leader, 0, Forwarded::LeadershipAccepted { term });
        }
    }

    pub(crate) fn handle_acceptance(&mut self, cx: &mut Context, from: u64, term: u64) {
        let is_wanted = term == cx.term() && self.successors(cx).contains(&from);
        if is_wanted && self.transfer(cx, from) {
            self.offers.begin_pause(cx, from);
            cx.output(Output::Report(Report::HandsOver(from)));
        }
    }

    /// The voters to which this member would hand over now. An operator's transfer and a membership change come first.
    fn successors(&self, cx: &Context) -> Vec<u64> {
        let is_ready = cx.config.avoids_leadership
            && cx.is_leader()
            && self.requests.is_empty()
            && metrics::membership_is_settled(&cx.raft, &cx.state_machine.borrow());
        if !is_ready {
            return Vec::new();
        }
        let is_paused = |id| {
            self.offers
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
