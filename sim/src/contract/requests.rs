//! A request ends by its deadline, and an error that does not come from the log has a cause.

use std::collections::BTreeMap;
use std::time::Duration;

use metastore_core::api::command::Request;
use metastore_core::api::error::{RequestError, TransferError};
use metastore_core::api::lease::LeaseRequestKind;
use metastore_core::api::request::ClientRequest::{
    self, ChangeMembership, Lease, Lock, Propose, ReadIndex, StepDown, TransferLeader,
};
use metastore_core::member::{Input, Member, Output};
use metastore_core::raft::MessageKind;

use super::{Monitor, Step, Verdict, is_last};
use crate::reference::describe_request;

/// No world has this many requests at once, so a higher limit is never reached.
const REQUESTS_MAX: usize = 10_000;
/// A follower repeats an unanswered read index or lease request after this time.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Requests {
    /// The requests without a response, with the time of their arrival, by token.
    pending: BTreeMap<u64, (ClientRequest, Duration)>,
    /// The newest term in which the member has named a leader, and when it first did.
    elected: (u64, Duration),
    /// When the member last named another leader, or none.
    leader_since: Duration,
    /// When it last reported a stalled WAL, which hides its leader.
    stalled: Option<Duration>,
    /// When it asked this leader for a read index that it still lacks, and when it last sent lease requests.
    read_index_asked: Option<Duration>,
    leases_asked: Duration,
    /// Whether this step brings an answer. A request that is repeated in the same step may be needless, and is then dropped.
    is_answered: bool,
}

impl Requests {
    fn count(&self, is_counted: fn(&ClientRequest) -> bool) -> usize {
        self.pending.values().filter(|it| is_counted(&it.0)).count()
    }

    fn reads(&self) -> usize {
        self.count(|it| matches!(it, ReadIndex))
    }

    /// Whether a request that has waited this long may end with this error, or with success if there is none.
    fn explains(
        &self,
        step: &Step<'_>,
        request: &ClientRequest,
        waited: Duration,
        error: Option<&RequestError>,
    ) -> bool {
        use RequestError::{
            DeadlineExceeded, NotLeader, TimedOut, TimedOutDisconnected, TimedOutLeaderLost,
            TooManyRequests, Transfer,
        };
        let Step {
            config, published, ..
        } = step;
        let (is_expired, is_stalled) = (
            waited >= config.request_timeout,
            published.wal_stalled_for.is_some() || published.condition.has_dropped_out,
        );
        match (request, error) {
            (TransferLeader(to), None) => published.leader == Some(*to),
            (_, Some(Transfer(TransferError::NotLeader))) => published.leader != Some(config.id),
            // An abandoned call ends at once with a timeout.
            (Lock(_), Some(DeadlineExceeded)) => true,
            (StepDown, Some(Transfer(TransferError::BadTransferee))) => false,
            (ReadIndex, Some(TooManyRequests)) => self.reads() >= config.limits.reads_max,
            (ChangeMembership(_), Some(TooManyRequests)) => false,
            (_, Some(TooManyRequests)) => config.limits.proposals_max < REQUESTS_MAX,
            (ReadIndex | Lease(_) | ChangeMembership(_), Some(NotLeader { .. })) => {
                is_stalled || is_expired && published.leader.is_none()
            }
            (Propose(_), Some(NotLeader { .. })) => waited.is_zero(),
            (ReadIndex, Some(TimedOut))
            | (_, Some(DeadlineExceeded | Transfer(TransferError::TooLong))) => is_expired,
            // A write also times out early if its entry arrives in a snapshot, which has no responses.
            (Propose(_), Some(TimedOut)) if !is_expired || !step.is_tick => true,
            (Propose(_), Some(error @ (TimedOut | TimedOutLeaderLost | TimedOutDisconnected))) => {
                is_expired && self.cause_of_timeout(step).is_none_or(|it| it == *error)
            }
            _ => true,
        }
    }

    /// etcd blames an election that ended soon after the request began, or else a break in the contact with the leader.
    /// Returns `None` if the views cannot tell.
    fn cause_of_timeout(&self, step: &Step<'_>) -> Option<RequestError> {
        let began = step.now - step.config.request_timeout;
        if self.stalled.is_some_and(|at| at >= began) {
            None
        } else if began < self.elected.1
            && self.elected.1 <= began + 2 * step.config.election_timeout
        {
            Some(RequestError::TimedOutLeaderLost)
        } else if step.published.leader.is_some() && self.leader_since > began {
            Some(RequestError::TimedOutDisconnected)
        } else {
            Some(RequestError::TimedOut)
        }
    }
}

impl Monitor for Requests {
    fn input(&mut self, step: &Step<'_>, input: &Input) {
        self.is_answered = matches!(input, Input::Peer { message, .. } if matches!(message.kind(), MessageKind::ReadIndex | MessageKind::NoReadIndex));
        self.read_index_asked.take_if(|_| self.is_answered);
        if let Input::Requests(requests) = input {
            let requests = requests.iter().cloned();
            self.pending
                .extend(requests.map(|(token, it)| (token, (it, step.now))));
        }
    }

    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        match output {
            Output::Response { token, result } => {
                let (request, arrived) = self
                    .pending
                    .remove(token)
                    .ok_or("it answers a request twice")?;
                let (waited, error) = (step.now - arrived, result.as_ref().err());
                if matches!(request, ReadIndex) {
                    self.read_index_asked = None;
                }
                ensure!(
                    self.explains(step, &request, waited, error),
                    "nothing explains that {} ends with the error {error:?} after {waited:?}, under the leader {:?}",
                    describe_request(&request),
                    step.published.leader
                );
            }
            Output::Publish(new) => {
                if new.leader.is_some() && new.term != self.elected.0 {
                    (self.elected, self.read_index_asked) = ((new.term, step.now), None);
                }
                if new.leader != step.published.leader {
                    (self.leader_since, self.read_index_asked) = (step.now, None);
                }
                if new
                    .wal_stalled_for
                    .or(step.published.wal_stalled_for)
                    .is_some()
                {
                    self.stalled = Some(step.now);
                }
            }
            Output::Send { message, .. } => match message.kind() {
                MessageKind::ReadIndexRequest => {
                    self.read_index_asked =
                        Some(step.now).filter(|_| self.reads() > 0 && !self.is_answered)
                }
                MessageKind::LeaseRequests => self.leases_asked = step.now,
                _ => {}
            },
            _ if is_last(output) => {
                if let Some((request, _)) = self.pending.values().next() {
                    return Err(format!(
                        "it stops without answering {}",
                        describe_request(request)
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn end_step(&mut self, step: &Step<'_>, _: &Member) -> Verdict {
        let follows = step.published.leader.is_some_and(|it| it != step.config.id)
            && self.leader_since < step.now;
        let is_unsent = |(request, arrived): &(ClientRequest, Duration)| {
            matches!(request, Lease(_)) && *arrived == step.now && self.leases_asked < step.now
        };
        ensure!(
            !follows || !self.pending.values().any(is_unsent),
            "it does not forward a lease request at once"
        );
        let (limits, reads) = (&step.config.limits, self.reads());
        let writes = self.count(|it| matches!(it, Propose(_)) && has_deadline(it));
        ensure!(
            reads <= limits.reads_max && writes <= limits.proposals_max,
            "it holds {reads} reads and {writes} writes, which is above its limits"
        );
        Ok(())
    }

    fn deadline(&self, step: &Step<'_>) -> Option<(Duration, &'static str)> {
        let follows = step.published.leader.is_some_and(|it| it != step.config.id);
        let deadlines =
            self.pending
                .values()
                .filter(|it| has_deadline(&it.0))
                .map(|(request, arrived)| {
                    let timeout = (
                        *arrived + step.config.request_timeout,
                        "end a request that times out",
                    );
                    match request {
                        Lease(LeaseRequestKind::List) => (*arrived, "list its leases"),
                        // A rejection may arrive just before the request is due again, and adds a pause.
                        Lease(_) if follows && *arrived > self.leader_since => timeout.min((
                            self.leases_asked + 2 * RESEND_INTERVAL,
                            "send a lease request to its leader",
                        )),
                        _ => timeout,
                    }
                });
        let resend = self
            .read_index_asked
            .map(|at| (at + RESEND_INTERVAL, "ask for a read index again"));
        deadlines.chain(resend).min()
    }
}

/// A lock call waits until its outcome is known, and a physical compaction or a defragmentation until it is done.
fn has_deadline(request: &ClientRequest) -> bool {
    match request {
        Lock(_) | ClientRequest::Defragment => false,
        Propose(command) => !matches!(command.request(), Request::Compact(it) if it.physical),
        _ => true,
    }
}
