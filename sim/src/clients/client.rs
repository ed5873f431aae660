//! The state that every client has: the member it talks to, its random stream, and the recording of its requests and
//! responses.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_core::api::error::KvError;
use metastore_core::api::error::RequestError;

use crate::clients::general::LEASE_IDS_END;
use crate::cluster::channel::Channel;
use crate::cluster::driver::Call;
use crate::cluster::{Cluster, bump};
use crate::runner::rng::Rng;
use crate::runner::trace::now;
use crate::story::event::Kind;
use metastore_checkers::Failure;
use metastore_checkers::history::{Ending, Record};
use metastore_checkers::model::Op;
use metastore_checkers::monotonic_reads::MonotonicReads;

/// One client. It has one request in flight at a time.
pub(crate) struct Client {
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) number: u64,
    pub(crate) rng: Rng,
    /// The member it talks to.
    pub(crate) member: u64,
    /// The newest revision in any response that this client has received.
    pub(crate) seen: i64,
    /// Checks that the member it asked last never goes back.
    monotonic_reads: MonotonicReads,
    operations: u64,
    round: u64,
    stalls: Rng,
}

impl Client {
    /// The oldest revision that the client may request. The checkers discarded older ones at the end of an earlier
    /// round.
    pub(crate) fn oldest(&self) -> i64 {
        self.cluster.checkers.borrow().revision_history.base()
    }

    /// Creates the client with this number.
    pub(crate) fn new(cluster: Rc<Cluster>, number: u64) -> Self {
        let round = cluster.round.get();
        let seen = cluster.checkers.borrow().revision_history.base();
        let stream = |name: &str| match round {
            0 => format!("{name} {number}"),
            _ => format!("{name} {number} round {round}"),
        };
        let mut rng = Rng::new(cluster.world.seed, &stream("client"));
        let member = rng.between(1, cluster.world.members);
        let stalls = Rng::new(cluster.world.seed, &stream("standstills"));
        Self {
            stalls,
            number,
            rng,
            member,
            seen,
            monotonic_reads: MonotonicReads::default(),
            round,
            operations: 0,
            cluster,
        }
    }

    /// Whether the client should keep working, which it does until the fault phase ends.
    pub(crate) fn is_active(&self) -> bool {
        self.cluster.faults_enabled.get()
    }

    /// Pauses between two requests. Sometimes the client stalls for so long that its lease may expire.
    pub(crate) async fn pause(&mut self) {
        let pause = self.rng.between(1, self.cluster.world.pause_ms_max);
        let stands = self.cluster.world.stall_permille;
        let still = match self.stalls.permille(stands) {
            true => self.stalls.between(1000, STALL_MS_MAX),
            false => 0,
        };
        sleep(Duration::from_millis(pause)).await;
        let over = now() + Duration::from_millis(still);
        while now() < over && self.is_active() {
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Retries a put up to `tries` times. Returns whether one was acknowledged.
    pub(crate) async fn probe(mut self, tries: u64) -> bool {
        for _ in 0..tries {
            let op = Op::put(b"k00".to_vec(), self.value());
            match self.perform(op).await {
                Ending::Wrote(_) => return true,
                // The member may have been removed without knowing it, and would then never learn that there is space
                // again.
                Ending::NoSpace => self.pick_member(),
                _ => {}
            }
            sleep(Duration::from_millis(100)).await;
        }
        false
    }

    /// Sends one request, and records it with its outcome.
    pub(crate) async fn perform(&mut self, op: Op) -> Ending {
        self.perform_within(op, TIMEOUT).await
    }

    /// Like [`Client::perform`], but waits only for `patience`. Only a campaign may be left before its deadline.
    pub(crate) async fn perform_within(&mut self, op: Op, patience: Duration) -> Ending {
        let (cluster, number) = (Rc::clone(&self.cluster), self.number);
        let member = self.member;
        let ordinal = self.trace_request(&op);
        let place = cluster.history.borrow().len();
        cluster.history.borrow_mut().push(Record {
            client: number,
            op: op.clone(),
            begun: cluster.moment(ordinal),
            ended: None,
        });
        let asked = now();
        let process = cluster.process(member);
        let incarnation = process.as_ref().map_or(0, |process| process.incarnation);
        let ending = match process {
            None => Ending::Refused(RequestError::NotLeader { leader: None }),
            Some(process) => {
                let answer = Channel::new();
                process.inbox.push(Call::Client(op.clone(), answer.clone()));
                // A process that ends fails the requests that it knows of. It may not have seen this one.
                let ending = answer.recv_until(Some(asked + patience)).await;
                ending.unwrap_or_else(|| {
                    cluster.check_deadline(&process, number, asked, &op);
                    Ending::Lost
                })
            }
        };
        let ordinal = self.trace_response(&op, ordinal, &ending);
        if let Some(revision) = ending.revision() {
            let shown = cluster.checkers.borrow().revision_history.last();
            if revision > shown {
                let details = format!(
                    "{op}: the response has revision {revision}, and no member has published more than {shown}"
                );
                cluster.fail(Failure::new("durable", details));
            }
            cluster.acknowledge(revision);
            bump(&cluster.counts.answers);
            self.seen = self.seen.max(revision);
            if let Err(mut failure) = self.monotonic_reads.observe(member, incarnation, revision) {
                failure.details = format!("client {number} sent: {op}\n{}", failure.details);
                cluster.fail(failure);
            }
        }
        if ending.refused_by_state() == Some(KvError::FutureRevision)
            && let Err(mut failure) =
                self.monotonic_reads
                    .check_missing(member, incarnation, op.reads_at())
        {
            failure.details = format!("client {number} sent: {op}\n{}", failure.details);
            cluster.fail(failure);
        }
        self.follow_redirect(&ending);
        let mut ended = (cluster.moment(ordinal), ending.clone());
        // The history knows nothing of the general workload's leases.
        if let Ending::Leases { ids, .. } = &mut ended.1 {
            ids.retain(|id| *id >= LEASE_IDS_END);
        }
        cluster.history.borrow_mut()[place].ended = Some(ended);
        ending
    }

    /// Performs a write that needs no space and changes nothing.
    pub(crate) async fn delete_missing_key(&mut self) -> Ending {
        let (key, end) = (b"k99".to_vec(), Vec::new());
        self.perform(Op::Delete { key, end }).await
    }

    /// Returns the number of the event.
    fn trace_request(&self, op: &Op) -> u64 {
        let (trace, client, member) = (&self.cluster.trace, self.number, self.member);
        let words = format_args!("client {client} asks m{member}: {op}");
        let ordinal = trace.detail(words);
        trace.keep(member, || (Kind::Asked(client), words.to_string()));
        ordinal
    }

    /// Traces a response, and returns the number of the event. `asked` is the number of the request's event.
    fn trace_response(&self, op: &Op, asked: u64, ending: &Ending) -> u64 {
        let (trace, client, member) = (&self.cluster.trace, self.number, self.member);
        let words = format_args!("client {client} gets from m{member}: {ending}");
        // Clients try a member without a leader again and again, which would push all else out of a report.
        let ordinal = match ending {
            Ending::Refused(error)
                if !matches!(error, RequestError::NotLeader { leader: None }) =>
            {
                trace.note(words)
            }
            _ => trace.detail(words),
        };
        trace.keep(member, || {
            let revision = ending.revision();
            (
                Kind::Answered {
                    client,
                    asked,
                    revision,
                },
                format!("{words} ({op})"),
            )
        });
        ordinal
    }

    fn follow_redirect(&mut self, ending: &Ending) {
        match ending {
            Ending::Refused(RequestError::NotLeader {
                leader: Some(leader),
            }) => self.member = *leader,
            Ending::Refused(
                RequestError::Kv(_) | RequestError::Lease(_) | RequestError::Membership(_),
            )
            | Ending::Wrote(_)
            | Ending::Read(_)
            | Ending::ReadTxnDone(_)
            | Ending::Renewed { .. }
            | Ending::TimeToLive(_)
            | Ending::Leases { .. }
            | Ending::Changed(_)
            | Ending::Listed(_)
            | Ending::Transferred
            | Ending::NoSpace => {}
            Ending::Refused(_) | Ending::Lost => self.pick_member(),
        }
        // Sometimes a client asks another member, so that followers get requests, too.
        if self.rng.permille(10) {
            self.pick_member();
        }
    }

    /// Switches to a random member in service. If there is none, the client keeps its current member.
    pub(crate) fn pick_member(&mut self) {
        let serving = self.cluster.serving();
        if !serving.is_empty() {
            self.member = serving[self.rng.index(serving.len())];
        }
    }

    /// A value that no other request writes, sometimes longer than a disk sector.
    pub(crate) fn value(&mut self) -> Vec<u8> {
        let mut value = self.unique_word();
        if self.rng.permille(100) {
            let length = usize::try_from(self.rng.between(100, 3000)).unwrap_or(100);
            value.resize(length, b'.');
        }
        value
    }

    /// A word that no other request uses.
    pub(crate) fn unique_word(&mut self) -> Vec<u8> {
        self.operations += 1;
        let mark = format!("c{}o{}", self.number, self.operations);
        match self.round {
            0 => mark.into_bytes(),
            round => format!("r{round}{mark}").into_bytes(),
        }
    }
}

/// Longer than the request timeout of a member.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than any lease lives without renewals.
const STALL_MS_MAX: u64 = 9000;
