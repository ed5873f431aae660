//! Leaders whose logs have [diverged](crate::member::cluster::divergence) from this member's, and which may run on old volumes.
//!
//! The voters of an old membership can elect a leader in any term. Its messages must not stop the members of the current one.
//! So a member only refuses such a leader, and stops if the answer from the leader's address shows nothing of that kind.

use std::collections::BTreeMap;

use crate::api::standing::Standing;
use crate::member::Stop;
use crate::raft::types::Vote;

/// The rounds without a message after which a leader is forgotten. Its id may then return with the right volume.
const SILENT_ROUNDS: u64 = 2;

/// The refused leaders by their ids.
#[derive(Default)]
pub(super) struct Refusals(BTreeMap<u64, Refusal>);

struct Refusal {
    vote: Vote,
    /// The reason for which this member would stop.
    last: Stop,
    /// The round of the leader's last message.
    round: u64,
    is_confirmed: bool,
}

/// What becomes of a leader's message.
pub(super) enum MessageVerdict {
    Accept,
    Refuse,
    Stop(Stop),
}

impl Refusals {
    pub(super) fn add(&mut self, (leader, vote): (u64, Vote), last: Stop, round: u64) {
        let refusal = Refusal {
            vote,
            last,
            round,
            is_confirmed: false,
        };
        self.0.insert(leader, refusal);
    }

    /// Judges a message. Even heartbeats are refused, so that this member can elect another leader.
    pub(super) fn handle_message(
        &mut self,
        (leader, vote): (u64, Vote),
        round: u64,
    ) -> MessageVerdict {
        match self.0.get_mut(&leader).filter(|it| it.vote == vote) {
            None => MessageVerdict::Accept,
            Some(refusal) if !refusal.is_confirmed => {
                refusal.round = round;
                MessageVerdict::Refuse
            }
            Some(_) => MessageVerdict::Stop(self.0.remove(&leader).expect("it was found").last),
        }
    }

    /// Takes note of a member's answer.
    pub(super) fn handle_answer(&mut self, own: &Standing, other: &Standing) {
        let is_apart = other.history.differs_from(own.history)
            || other.membership_index < own.membership_index;
        if let Some(refusal) = self.0.get_mut(&other.member.id) {
            let may_serve = own.has_leader || own.voters().count() == 1;
            refusal.is_confirmed = !may_serve && !is_apart;
        }
    }

    pub(super) fn forget_silent(&mut self, round: u64) {
        self.0.retain(|_, it| it.round + SILENT_ROUNDS >= round);
    }

    pub(super) fn contains(&self, leader: u64) -> bool {
        self.0.contains_key(&leader)
    }
}
