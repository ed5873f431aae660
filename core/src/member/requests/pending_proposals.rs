//! The proposals that have no result yet, in the order of their deadlines.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::lessor::LessorProposal;
use super::lock_keys::LockProposal;
use crate::api::command::Command;
use crate::raft::request_id::first_request_id;

/// Who gets the result of a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Proposer {
    /// A client of this member, identified by its request token.
    Client(u64),
    /// A client of `member`, which forwarded the proposal to the leader of `term` as proposal `number` of message
    /// `request`.
    Remote {
        member: u64,
        term: u64,
        request: u64,
        number: u64,
    },
    Lessor(LessorProposal),
    AutoCompaction,
    /// This member, for its own attributes.
    Attributes,
    /// This member, for the result of its copy check.
    CopyCheck,
    /// The leader, for the voters that do not answer it.
    Absences,
    /// Boxed, so that the proposals of other clients stay small.
    LockKeys(Box<LockProposal>),
}

pub(crate) struct PendingProposal {
    pub(crate) proposer: Proposer,
    pub(crate) deadline: Duration,
    /// Kept because the proposal may have to be repeated.
    pub(crate) command: Command,
    pub(crate) state: ProposalState,
    /// Whether the client waits beyond the deadline until the result is known.
    pub(crate) awaits_result: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProposalState {
    /// Waits for a leader.
    Queued,
    /// Handed to raft on this member.
    InRaft,
    /// Sent to `leader` in `term`, in the message numbered `request`. The leader may be this member.
    Sent {
        leader: u64,
        term: u64,
        request: u64,
    },
    /// Applied by the leader. This member has yet to apply it.
    AppliedByLeader,
}

/// The pending proposals by number. All have the same timeout, so the oldest expires first. Numbers are consecutive,
/// which allows a ring buffer with O(1) insertion, lookup and removal.
#[derive(Default)]
pub(crate) struct PendingProposals {
    /// The number of the first proposal in the ring.
    first: u64,
    ring: VecDeque<Option<PendingProposal>>,
    /// Proposals that have expired and whose clients still wait for the result. Their numbers are smaller than those in the
    /// ring.
    expired: BTreeMap<u64, PendingProposal>,
    len: usize,
}

impl PendingProposals {
    /// Each incarnation uses its own range of numbers, because peers may still answer the proposals of an earlier one.
    pub(crate) fn new(incarnation: u32) -> Self {
        Self {
            first: first_request_id(incarnation),
            ..Self::default()
        }
    }

    /// Adds a proposal and returns its number.
    pub(crate) fn add(&mut self, proposal: PendingProposal) -> u64 {
        let number = self.next_number();
        self.ring.push_back(Some(proposal));
        self.len += 1;
        number
    }

    pub(crate) fn get(&self, number: u64) -> Option<&PendingProposal> {
        match self.slot(number) {
            Some(slot) => self.ring.get(slot)?.as_ref(),
            None => self.expired.get(&number),
        }
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut PendingProposal> {
        match self.slot(number) {
            Some(slot) => self.ring.get_mut(slot)?.as_mut(),
            None => self.expired.get_mut(&number),
        }
    }

    /// The number of the next proposal. All earlier ones have smaller numbers.
    pub(crate) fn next_number(&self) -> u64 {
        self.first + self.ring.len() as u64
    }

    /// The proposals that were sent to the leader of a term before `term`. Scans all proposals.
    pub(crate) fn sent_before(&self, term: u64) -> Vec<u64> {
        let ring = (self.first..).zip(&self.ring);
        let ring = ring.filter_map(|(number, proposal)| Some((number, proposal.as_ref()?)));
        let expired = self.expired.iter().map(|(number, it)| (*number, it));
        let is_sent = |(_, proposal): &(u64, &PendingProposal)| matches!(proposal.state, ProposalState::Sent { term: sent, .. } if sent < term);
        let sent = expired.chain(ring).filter(is_sent);
        sent.map(|(number, _)| number).collect()
    }

    /// Removes a proposal. Returns `None` if it has already finished.
    pub(crate) fn remove(&mut self, number: u64) -> Option<PendingProposal> {
        let proposal = match self.slot(number) {
            Some(slot) => self.ring.get_mut(slot)?.take()?,
            None => self.expired.remove(&number)?,
        };
        self.len -= 1;
        while matches!(self.ring.front(), Some(None)) {
            self.ring.pop_front();
            self.first += 1;
        }
        Some(proposal)
    }

    /// Removes the next expired proposal. A proposal that was already sent is kept if its client awaits the result.
    pub(crate) fn take_expired(&mut self, now: Duration) -> Option<PendingProposal> {
        while self.deadline().is_some_and(|deadline| deadline <= now) {
            let number = self.first;
            let proposal = self.remove(number)?;
            if !proposal.awaits_result || proposal.state == ProposalState::Queued {
                return Some(proposal);
            }
            self.expired.insert(number, proposal);
            self.len += 1;
        }
        None
    }

    /// Finds an expired proposal that was sent in `term` and whose deadline is at or before `deadline`.
    pub(crate) fn find_lost(&self, deadline: Duration, term: u64) -> Option<u64> {
        let is_lost = |it: &PendingProposal| {
            matches!(it.state, ProposalState::Sent { term: sent, .. } if sent == term)
                && it.deadline <= deadline
        };
        let lost = self.expired.iter().find(|(_, it)| is_lost(it));
        lost.map(|(number, _)| *number)
    }

    /// Removes all proposals, the oldest first.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = PendingProposal> {
        self.len = 0;
        self.first += self.ring.len() as u64;
        let expired = std::mem::take(&mut self.expired).into_values();
        let ring = std::mem::take(&mut self.ring).into_iter().flatten();
        expired.chain(ring)
    }

    /// Whether a proposal has expired, in which case it must not be retried.
    pub(crate) fn is_expired(&self, number: u64) -> bool {
        self.expired.contains_key(&number)
    }

    /// The next deadline.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let oldest = self.ring.front()?.as_ref()?;
        Some(oldest.deadline)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The members that pending proposals were forwarded from or sent to.
    pub(crate) fn members(&self) -> impl Iterator<Item = u64> {
        let all = self.expired.values().chain(self.ring.iter().flatten());
        all.filter_map(|proposal| match (&proposal.proposer, &proposal.state) {
            (Proposer::Remote { member, .. }, _) => Some(*member),
            (_, ProposalState::Sent { leader, .. }) => Some(*leader),
            _ => None,
        })
    }

    fn slot(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::command::{MemberAttributes, Request};

    fn proposal(token: u64, deadline_ms: u64) -> PendingProposal {
        let command = Request::Publish(MemberAttributes::default()).into();
        PendingProposal {
            proposer: Proposer::Client(token),
            deadline: Duration::from_millis(deadline_ms),
            command,
            state: ProposalState::Queued,
            awaits_result: false,
        }
    }

    #[test]
    fn proposals_are_removed_in_any_order_and_only_once() {
        let mut all = PendingProposals::default();
        let numbers: Vec<u64> = (0..4).map(|i| all.add(proposal(i, 10 + i))).collect();
        assert_eq!(
            all.remove(numbers[2]).map(|p| p.proposer),
            Some(Proposer::Client(2))
        );
        assert_eq!(
            all.remove(numbers[0]).map(|p| p.proposer),
            Some(Proposer::Client(0))
        );
        assert!(all.remove(numbers[2]).is_none());
        assert_eq!(all.len(), 2);
        assert_eq!(all.deadline(), Some(Duration::from_millis(11)));
        assert_eq!(all.add(proposal(9, 20)), 4);
    }

    #[test]
    fn proposals_of_earlier_terms_are_found() {
        let mut all = PendingProposals::new(1);
        let numbers: Vec<u64> = (0..4).map(|i| all.add(proposal(i, 10))).collect();
        for (number, term) in [(numbers[1], 4), (numbers[3], 5)] {
            let proposal = all.get_mut(number).expect("it was added");
            let (leader, request) = (2, 1);
            proposal.state = ProposalState::Sent {
                leader,
                term,
                request,
            };
        }
        all.remove(numbers[0]);
        assert_eq!(all.sent_before(5), [numbers[1]]);
        assert!(numbers[0] > 0, "each incarnation has its own numbers");
    }

    #[test]
    fn a_sent_proposal_is_kept_beyond_its_deadline_if_its_client_waits() {
        let mut all = PendingProposals::default();
        let sent = ProposalState::Sent {
            leader: 2,
            term: 4,
            request: 1,
        };
        let mut add = |token, state| {
            all.add(PendingProposal {
                awaits_result: true,
                state,
                ..proposal(token, 10)
            })
        };
        let numbers = [
            (1, sent),
            (2, ProposalState::Queued),
            (3, ProposalState::AppliedByLeader),
        ];
        let numbers = numbers.map(|(token, state)| add(token, state));
        let now = Duration::from_millis(10);
        let expired = all.take_expired(now).map(|it| it.proposer);
        assert_eq!(expired, Some(Proposer::Client(2)));
        assert!(all.take_expired(now).is_none());
        assert_eq!((all.len(), all.deadline()), (2, None));
        assert!(all.is_expired(numbers[0]) && !all.is_expired(numbers[1]));
        assert_eq!(all.sent_before(5), [numbers[0]]);
        assert_eq!(
            all.remove(numbers[0]).map(|it| it.proposer),
            Some(Proposer::Client(1))
        );
        all.add(proposal(4, 20));
        let rest: Vec<_> = all.take_all().map(|it| it.proposer).collect();
        assert_eq!(rest, [Proposer::Client(3), Proposer::Client(4)]);
        assert_eq!(all.len(), 0);
        assert_eq!(all.add(proposal(5, 30)), 4, "numbers continue");
    }

    #[test]
    fn the_oldest_proposal_expires_first_at_its_deadline() {
        let mut all = PendingProposals::default();
        all.add(proposal(1, 10));
        all.add(proposal(2, 20));
        assert!(all.take_expired(Duration::from_millis(9)).is_none());
        assert_eq!(
            all.take_expired(Duration::from_millis(15))
                .map(|p| p.proposer),
            Some(Proposer::Client(1))
        );
        assert!(all.take_expired(Duration::from_millis(15)).is_none());
    }
}
