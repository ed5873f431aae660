//! A member reports how long its WAL has been stalled, and only then turns clients away or hands over by itself.

use std::collections::VecDeque;
use std::time::Duration;

use metastore_core::api::error::RequestError;
use metastore_core::api::request::ClientRequest;
use metastore_core::member::{Input, Member, Output, Report};
use metastore_core::raft::MessageKind;
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::storage::wal::Record;

use super::{Monitor, Step, Verdict};

#[derive(Default)]
pub(super) struct WalStall {
    /// The writes that wait for an fsync, oldest first.
    unsynced: VecDeque<Write>,
    /// The tokens of the proposals of this step that have no response, and whether they must be rejected.
    proposals: Vec<u64>,
    rejects: bool,
    /// Until when it has another reason to hand over: a request, a lost value, its corruption, or other trouble.
    may_hand_over_until: Duration,
    /// The term and the time of its last handover because of its disk.
    handed_over: Option<(u64, Duration)>,
    /// The longest that a write has waited in this term.
    longest_wait: Duration,
    /// When it last applied an entry.
    applied_at: Duration,
}

struct Write {
    ticket: u64,
    began: Duration,
    is_vote: bool,
}

impl WalStall {
    fn waited(&self, step: &Step<'_>) -> Duration {
        self.unsynced
            .front()
            .map_or(Duration::ZERO, |it| step.now - it.began)
    }

    /// After a handover, the next one within 60 election timeouts needs a longer stall. Otherwise disks that take turns
    /// in being slow would pass the leadership around.
    fn check_handover(
        &mut self,
        Step {
            config,
            now,
            published,
            ..
        }: &Step<'_>,
    ) -> Verdict {
        let is_leaving = published.members.iter().all(|it| it.id != config.id);
        // Apply may wait for the data disk.
        let may_wait = published.committed > published.applied;
        if is_leaving
            || published.trouble.is_some()
            || may_wait && self.applied_at + config.election_timeout < *now
            || *now <= self.may_hand_over_until
            || self.handed_over.is_some_and(|it| it.0 == published.term)
        {
            return Ok(());
        }
        let before = self.handed_over.replace((published.term, *now));
        let least = match before.is_some_and(|it| *now - it.1 < 60 * config.election_timeout) {
            true => 2 * config.election_timeout,
            false => config.election_timeout / 2,
        };
        ensure!(
            self.longest_wait >= least,
            "it hands over after a stall of only {:?}",
            self.longest_wait
        );
        Ok(())
    }

    /// Raft does nothing while it waits for a vote to become durable.
    fn blocks_raft(&self, step: &Step<'_>) -> bool {
        self.waited(step) >= step.config.election_timeout / 2
            && self.unsynced.iter().any(|it| it.is_vote)
    }
}

impl Monitor for WalStall {
    fn input(&mut self, step: &Step<'_>, input: &Input) {
        self.proposals.clear();
        self.longest_wait = self.longest_wait.max(self.waited(step));
        match input {
            Input::Written { up_to, .. } => self.unsynced.retain(|it| it.ticket > *up_to),
            Input::Requests(requests) => {
                if requests.iter().any(|it| {
                    matches!(
                        it.1,
                        ClientRequest::StepDown | ClientRequest::TransferLeader(_)
                    )
                }) {
                    self.may_hand_over_until = self
                        .may_hand_over_until
                        .max(step.now + step.config.request_timeout);
                }
                let proposals = requests
                    .iter()
                    .filter(|it| matches!(it.1, ClientRequest::Propose(_)));
                self.proposals.extend(proposals.map(|it| it.0));
                self.rejects =
                    self.blocks_raft(step) || self.waited(step) >= step.config.request_timeout;
            }
            _ => {}
        }
    }

    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        if matches!(output, Output::Publish(new) if new.applied != step.published.applied) {
            self.applied_at = step.now;
        }
        match output {
            Output::Disk(DiskOp::Write {
                ticket,
                records,
                sync: true,
            }) if !records.is_empty() => {
                let is_vote = matches!(records.last(), Some(Record::Vote(_)));
                self.unsynced.push_back(Write {
                    ticket: *ticket,
                    began: step.now,
                    is_vote,
                });
            }
            Output::Report(Report::AwaitsValue { .. } | Report::HandsOver(_)) => {
                self.may_hand_over_until = self
                    .may_hand_over_until
                    .max(step.now + step.config.request_timeout)
            }
            Output::Report(Report::Corrupt { .. }) => self.may_hand_over_until = Duration::MAX,
            Output::Publish(new) if new.term != step.published.term => {
                self.longest_wait = self.waited(step)
            }
            Output::Send { message, .. } if message.kind() == MessageKind::Transfer => {
                self.check_handover(step)?
            }
            Output::Response { token, result } if self.proposals.contains(token) => {
                self.proposals.retain(|it| it != token);
                let is_rejected = matches!(result, Err(RequestError::NotLeader { .. }));
                ensure!(
                    self.rejects || step.published.condition.has_dropped_out || !is_rejected,
                    "it turns a write away after its WAL has waited only {:?}",
                    self.waited(step)
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn end_step(&mut self, step: &Step<'_>, _: &Member) -> Verdict {
        let (waited, reported) = (self.waited(step), step.published.wal_stalled_for);
        ensure!(
            !self.rejects || self.proposals.is_empty(),
            "it accepts a write although its WAL has hung for {waited:?}"
        );
        let error = waited.checked_sub(reported.unwrap_or_default());
        ensure!(
            error.is_some_and(|it| it < step.config.election_timeout / 2)
                && reported != Some(Duration::ZERO),
            "wal_stalled_for is {reported:?}, but its oldest write has waited {waited:?}"
        );
        ensure!(
            !self.blocks_raft(step) || step.published.leader.is_none(),
            "it names a leader although its vote has waited {waited:?} for the disk"
        );
        Ok(())
    }

    fn deadline(&self, step: &Step<'_>) -> Option<(Duration, &'static str)> {
        let next =
            step.published.wal_stalled_for.unwrap_or_default() + step.config.election_timeout / 2;
        let due = self.unsynced.front()?.began + next;
        Some((due, "report that its WAL is stalled"))
    }
}
