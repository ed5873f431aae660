//! The lessor: the leader's countdown for every lease. It returns proposals and never changes replicated state itself.
//!
//! - Only the leader counts down, and only after it has applied all entries of earlier terms. Each lease then starts
//!   from its last recorded remaining time, or from its full TTL, plus one election timeout. A leader change therefore
//!   never shortens a lease.
//! - An expired lease can no longer be renewed, and the lessor proposes to revoke it. The number of such proposals in
//!   flight is limited, so that a mass expiry does not delay other requests.
//! - The remaining time of long leases is periodically recorded in the log (etcd calls this a lease checkpoint). A
//!   renewal must first clear that record through the log, or a new leader would count down from it. Leadership may
//!   change in the meantime, so the renewal then needs a second quorum check.
//! - If this member loses leadership, or a proposal fails because it is about to, pending renewals are handed back so
//!   that they can be forwarded to the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::api::command::Request;
use crate::api::error::RequestError;
use crate::api::lease::{LeaseExpiry, LeaseResponse, RemainingTime, RemainingTimes};
use crate::config::{MemberConfig, MemberLimits};
use crate::member::context::Client;
use crate::mvcc::leases::Leases;

/// The countdowns of the leader. They are dropped when it stops leading.
pub(crate) struct Lessor {
    /// Added to every lease when the countdown starts: the old leader may have renewed leases until then.
    grace: Duration,
    /// How long a lease runs before its remaining time is recorded. None if it never is.
    record_interval: Option<Duration>,
    limits: MemberLimits,
    /// The term in which this member counts down as the leader.
    term: Option<u64>,
    countdowns: BTreeMap<i64, Countdown>,
    /// When to check whether a lease has expired. A renewal does not move the check, so it may be early, but never late.
    expiry_checks: BTreeSet<(Duration, i64)>,
    /// The number of leases whose end is proposed.
    expiring: usize,
    /// After a failure, the next ends are not proposed before this time.
    retry_at: Duration,
    /// When to record the remaining time of a lease. Has only leases with a TTL above the record interval.
    records: BTreeSet<(Duration, i64)>,
    is_recording: bool,
    /// Leases whose record has to be cleared.
    to_clear: Vec<i64>,
    /// The deadlines of the waiting renewals, and their leases.
    deadlines: BTreeSet<(Duration, i64)>,
    /// Renewals whose record is cleared.
    unconfirmed: Vec<Renewal>,
    /// Renewals that this lessor cannot respond to, because this member stops leading.
    rejected: Vec<Renewal>,
    responses: Vec<LeaseResult>,
}

/// A client and the response to its renewal.
pub(crate) type LeaseResult = (Client, Result<LeaseResponse, RequestError>);

/// The countdown of one lease.
struct Countdown {
    granted_index: u64,
    ttl: Duration,
    expires_at: Duration,
    /// Its entry in the expiry checks. None once its end is proposed.
    check_at: Option<Duration>,
    /// Its entry in the records.
    record_at: Option<Duration>,
    /// When the remaining time that a new leader would start from was last correct.
    recorded_at: Duration,
    /// Whether the log has, or may have, a record of its remaining time.
    has_record: bool,
    /// Whether a proposal to clear the record is in progress.
    is_clearing: bool,
    /// Wait until the lease has ended, or until its record is cleared.
    renewals: Vec<Renewal>,
}

/// A client's request to renew a lease.
#[derive(Clone, Copy)]
pub(crate) struct Renewal {
    /// The lease id.
    pub(crate) id: i64,
    pub(crate) client: Client,
    pub(crate) deadline: Duration,
}

/// Identifies one of the lessor's proposals. The caller passes it back with the result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LessorProposal {
    term: u64,
    kind: ProposalKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ProposalKind {
    Expire(LeaseExpiry),
    Record,
    ClearRecords(Vec<RemainingTime>),
}

/// Expiry checks are due at multiples of this, so that many leases do not cause one timeout each.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The pause after a proposal to end a lease has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

impl Lessor {
    pub(crate) fn new(config: &MemberConfig) -> Self {
        let grace = config.election_timeout;
        Self::with(grace, config.lease_record_interval, config.limits)
    }

    fn with(grace: Duration, record_interval: Option<Duration>, limits: MemberLimits) -> Self {
        Self {
            grace,
            record_interval,
            limits,
            term: None,
            countdowns: BTreeMap::new(),
            expiry_checks: BTreeSet::new(),
            expiring: 0,
            retry_at: Duration::ZERO,
            records: BTreeSet::new(),
            is_recording: false,
            to_clear: Vec::new(),
            deadlines: BTreeSet::new(),
            unconfirmed: Vec::new(),
            rejected: Vec::new(),
            responses: Vec::new(),
        }
    }

    /// Whether this member is the leader and its countdowns are running.
    pub(crate) fn is_primary(&self) -> bool {
        self.term.is_some()
    }

    /// Starts the countdowns for a new term, or drops them if `term` is `None`. The caller passes a term only if this
    /// member leads in it and has applied all entries of earlier terms.
    pub(crate) fn update_term(&mut self, term: Option<u64>, leases: &Leases, now: Duration) {
        if self.term == term {
            return;
        }
        assert!(
            term.is_none() || term > self.term,
            "the term of the countdowns never goes back"
        );
        let new = Self::with(self.grace, self.record_interval, self.limits);
        let old = std::mem::replace(self, new);
        self.responses = old.responses;
        self.unconfirmed = old.unconfirmed;
        self.rejected = old.rejected;
        let countdowns = old.countdowns.into_values();
        self.rejected.extend(countdowns.flat_map(|it| it.renewals));
        self.term = term;
        if term.is_none() {
            return;
        }
        for (id, lease) in leases.iter() {
            let seconds = match lease.remaining_seconds {
                0 => lease.ttl_seconds,
                recorded => recorded,
            };
            let countdown = Countdown {
                has_record: lease.remaining_seconds != 0,
                expires_at: now + seconds_of(seconds) + self.grace,
                ..self.countdown(lease.granted_index, lease.ttl_seconds, now)
            };
            self.start(id, countdown);
        }
    }

    /// Starts or stops the countdown of lease `id` if the lease has been granted or revoked.
    pub(crate) fn handle_change(&mut self, id: i64, leases: &Leases, now: Duration) {
        if !self.is_primary() {
            return;
        }
        let lease = leases.get(id);
        let granted_index = lease.map(|lease| lease.granted_index);
        if self.countdowns.get(&id).map(|it| it.granted_index) == granted_index {
            return;
        }
        if let Some(ended) = self.countdowns.remove(&id) {
            if let Some(at) = ended.check_at {
                self.expiry_checks.remove(&(at, id));
            }
            if let Some(at) = ended.record_at {
                self.records.remove(&(at, id));
            }
            let renewals = ended.renewals.iter();
            self.responses
                .extend(renewals.map(|renewal| (renewal.client, Ok(NOT_FOUND))));
        }
        if let Some(lease) = lease {
            let countdown = self.countdown(lease.granted_index, lease.ttl_seconds, now);
            self.start(id, countdown);
        }
    }

    /// Resets a lease to its full TTL. The request must have passed a quorum check.
    pub(crate) fn renew(&mut self, renewal: Renewal, now: Duration) {
        // Without countdowns, every lease would seem to be gone.
        assert!(self.is_primary(), "only the leader renews a lease");
        let Some(countdown) = self.countdowns.get_mut(&renewal.id) else {
            self.responses.push((renewal.client, Ok(NOT_FOUND)));
            return;
        };
        let has_expired = countdown.expires_at <= now;
        if !has_expired {
            countdown.restart(now);
            if !countdown.has_record {
                countdown.recorded_at = now;
                let response = Ok(countdown.renewed());
                self.responses.push((renewal.client, response));
                return;
            }
            if !countdown.is_clearing {
                countdown.is_clearing = true;
                self.to_clear.push(renewal.id);
            }
        }
        countdown.renewals.push(renewal);
        self.deadlines.insert((renewal.deadline, renewal.id));
    }

    /// The remaining time of a lease in seconds, rounded down, or `None` if the lease does not exist.
    pub(crate) fn remaining_seconds(&self, id: i64, now: Duration) -> Option<i64> {
        let left = self.countdowns.get(&id)?.expires_at.saturating_sub(now);
        Some(i64::try_from(left.as_secs()).unwrap_or(i64::MAX))
    }

    /// The ids of all leases, ordered by expiry time, earliest first.
    pub(crate) fn ids_by_expiry(&self) -> Vec<i64> {
        let countdowns = self.countdowns.iter();
        let mut all: Vec<_> = countdowns.map(|(id, it)| (it.expires_at, *id)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// Whether [`Lessor::take_proposals`] may revoke a lease now.
    pub(crate) fn may_expire(&self, now: Duration) -> bool {
        self.retry_at <= now
            && self.expiring < self.limits.lease_revokes
            && self.expiry_checks.first().is_some_and(|it| it.0 <= now)
    }

    /// Briefly suspends the revocation of expired leases. As in etcd, the revision must not advance during a CORRUPT
    /// alarm.
    pub(crate) fn postpone_expiries(&mut self, now: Duration) {
        self.retry_at = now + RETRY_PAUSE;
    }

    /// Returns the proposals that are due.
    pub(crate) fn take_proposals(&mut self, now: Duration) -> Vec<(LessorProposal, Request)> {
        let Some(term) = self.term else {
            return Vec::new();
        };
        let mut proposals = Vec::new();
        self.propose_expiries(now, &mut proposals);
        self.propose_clearing(&mut proposals);
        self.propose_records(now, &mut proposals);
        let with_term = |(kind, request)| (LessorProposal { term, kind }, request);
        proposals.into_iter().map(with_term).collect()
    }

    /// Handles the result of a proposal. If the proposal revoked a lease, call [`Lessor::handle_change`] first.
    pub(crate) fn handle_result(
        &mut self,
        proposal: LessorProposal,
        error: Option<&RequestError>,
        now: Duration,
    ) {
        if self.term != Some(proposal.term) {
            return;
        }
        match proposal.kind {
            ProposalKind::Expire(expiry) => {
                self.expiring -= 1;
                self.handle_expiry_result(&expiry, error, now);
            }
            ProposalKind::Record => self.is_recording = false,
            ProposalKind::ClearRecords(records) => {
                for record in records {
                    self.handle_cleared(&record, error, now);
                }
            }
        }
    }

    /// Takes the renewals whose record has been cleared. Each needs another quorum check and another [`Lessor::renew`].
    pub(crate) fn take_unconfirmed(&mut self) -> Vec<Renewal> {
        std::mem::take(&mut self.unconfirmed)
    }

    /// Takes the renewals that must be forwarded to the next leader.
    pub(crate) fn take_rejected(&mut self) -> Vec<Renewal> {
        std::mem::take(&mut self.rejected)
    }

    /// Takes the responses to renewals, including errors for those that have timed out.
    pub(crate) fn take_responses(&mut self, now: Duration) -> Vec<LeaseResult> {
        while let Some(&(at, id)) = self.deadlines.first().filter(|(at, _)| *at <= now) {
            self.deadlines.remove(&(at, id));
            if let Some(countdown) = self.countdowns.get_mut(&id) {
                let expired = countdown.renewals.extract_if(.., |it| it.deadline <= now);
                let responses = expired.map(|it| (it.client, Err(RequestError::TimedOut)));
                self.responses.extend(responses);
            }
        }
        std::mem::take(&mut self.responses)
    }

    /// When the next expiry check or record is due, or the next renewal times out.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let can_expire = self.expiring < self.limits.lease_revokes;
        let check = self.expiry_checks.first().filter(|_| can_expire);
        let check = check.map(|(at, _)| next_check(self.retry_at.max(*at)));
        let record = self.records.first().filter(|_| !self.is_recording);
        let record = record.map(|(at, _)| *at);
        let timeout = self.deadlines.first().map(|(at, _)| *at);
        check.into_iter().chain(record).chain(timeout).min()
    }

    /// A countdown from the full TTL.
    fn countdown(&self, granted_index: u64, ttl_seconds: i64, now: Duration) -> Countdown {
        let ttl = seconds_of(ttl_seconds);
        let record_interval = self.record_interval.filter(|interval| ttl > *interval);
        Countdown {
            granted_index,
            ttl,
            expires_at: now + ttl,
            check_at: None,
            record_at: record_interval.map(|interval| now + interval),
            recorded_at: now,
            has_record: false,
            is_clearing: false,
            renewals: Vec::new(),
        }
    }

    fn start(&mut self, id: i64, mut countdown: Countdown) {
        self.expiry_checks.insert((countdown.expires_at, id));
        countdown.check_at = Some(countdown.expires_at);
        if let Some(at) = countdown.record_at {
            self.records.insert((at, id));
        }
        self.countdowns.insert(id, countdown);
    }

    fn propose_expiries(&mut self, now: Duration, proposals: &mut Vec<(ProposalKind, Request)>) {
        if self.retry_at > now {
            return;
        }
        for _ in 0..self.limits.lease_checks {
            let due = self.expiry_checks.first().filter(|(at, _)| *at <= now);
            let Some(&(at, id)) = due.filter(|_| self.expiring < self.limits.lease_revokes) else {
                return;
            };
            self.expiry_checks.remove(&(at, id));
            let countdown = self.countdowns.get_mut(&id);
            let countdown = countdown.expect("a check has its countdown");
            if countdown.expires_at > now {
                countdown.check_at = Some(countdown.expires_at);
                self.expiry_checks.insert((countdown.expires_at, id));
                continue;
            }
            countdown.check_at = None;
            self.expiring += 1;
            let expiry = LeaseExpiry {
                id,
                granted_index: countdown.granted_index,
            };
            proposals.push((ProposalKind::Expire(expiry), Request::LeaseExpire(expiry)));
        }
    }

    fn handle_expiry_result(
        &mut self,
        expiry: &LeaseExpiry,
        error: Option<&RequestError>,
        now: Duration,
    ) {
        if error.is_some_and(|error| !matches!(error, RequestError::Lease(_))) {
            self.retry_at = now + RETRY_PAUSE;
        }
        // Try again if the lease still exists: the entry may or may not be committed later.
        let countdown = self.countdowns.get_mut(&expiry.id);
        if let Some(countdown) = countdown.filter(|it| it.granted_index == expiry.granted_index) {
            countdown.check_at = Some(now);
            self.expiry_checks.insert((now, expiry.id));
        }
    }

    fn propose_clearing(&mut self, proposals: &mut Vec<(ProposalKind, Request)>) {
        let ids = std::mem::take(&mut self.to_clear).into_iter();
        let countdowns = ids.filter_map(|id| Some((id, self.countdowns.get(&id)?)));
        let cleared = countdowns.map(|(id, countdown)| RemainingTime {
            id,
            granted_index: countdown.granted_index,
            seconds: 0,
        });
        let cleared: Vec<RemainingTime> = cleared.collect();
        for chunk in cleared.chunks(self.limits.lease_checks) {
            let leases = chunk.to_vec();
            let kind = ProposalKind::ClearRecords(leases.clone());
            proposals.push((kind, Request::LeaseRemaining(RemainingTimes { leases })));
        }
    }

    fn handle_cleared(
        &mut self,
        record: &RemainingTime,
        error: Option<&RequestError>,
        now: Duration,
    ) {
        let countdown = self.countdowns.get_mut(&record.id);
        let is_current = |it: &&mut Countdown| it.granted_index == record.granted_index;
        let Some(countdown) = countdown.filter(is_current).filter(|it| it.is_clearing) else {
            return;
        };
        countdown.is_clearing = false;
        if countdown.expires_at <= now {
            // Too late. The renewals get their response when the lease has ended.
            return;
        }
        let renewals = countdown.renewals.drain(..);
        match error {
            None => {
                self.unconfirmed.extend(renewals);
                countdown.has_record = false;
                countdown.restart(now);
                countdown.recorded_at = now;
            }
            Some(RequestError::NotLeader { .. } | RequestError::LeaderChanged) => {
                self.rejected.extend(renewals);
            }
            Some(error) => {
                let responses = renewals.map(|it| (it.client, Err(error.clone())));
                self.responses.extend(responses);
            }
        }
    }

    fn propose_records(&mut self, now: Duration, proposals: &mut Vec<(ProposalKind, Request)>) {
        let Some(interval) = self.record_interval.filter(|_| !self.is_recording) else {
            return;
        };
        if self.records.first().is_none_or(|(at, _)| *at > now) {
            return;
        }
        // Leases that are nearly due are included, so that there are few entries with many leases each.
        let soon = now + interval / 8;
        let mut leases = Vec::new();
        for _ in 0..self.limits.lease_checks {
            let Some(&(at, id)) = self.records.first().filter(|(at, _)| *at <= soon) else {
                break;
            };
            self.records.remove(&(at, id));
            let countdown = self.countdowns.get_mut(&id);
            let countdown = countdown.expect("a record has its countdown");
            let left = countdown.expires_at.saturating_sub(now);
            let mut next = now + interval;
            if countdown.recorded_at + interval > soon {
                next = countdown.recorded_at + interval;
            } else if !left.is_zero() && !countdown.is_clearing {
                countdown.has_record = true;
                countdown.recorded_at = now;
                leases.push(RemainingTime {
                    id,
                    granted_index: countdown.granted_index,
                    seconds: seconds_up(left),
                });
            }
            countdown.record_at = Some(next);
            self.records.insert((next, id));
        }
        if !leases.is_empty() {
            self.is_recording = true;
            let request = Request::LeaseRemaining(RemainingTimes { leases });
            proposals.push((ProposalKind::Record, request));
        }
    }
}

impl Countdown {
    /// Starts again from the full TTL. Never shortens the lease: it may still have the grace time of a new leader.
    fn restart(&mut self, now: Duration) {
        self.expires_at = self.expires_at.max(now + self.ttl);
    }

    fn renewed(&self) -> LeaseResponse {
        LeaseResponse::Renewed {
            ttl_seconds: i64::try_from(self.ttl.as_secs()).unwrap_or(i64::MAX),
        }
    }
}

/// The response to the renewal of a lease that does not exist.
const NOT_FOUND: LeaseResponse = LeaseResponse::Renewed { ttl_seconds: 0 };

/// This time, rounded up to a multiple of the check interval.
fn next_check(at: Duration) -> Duration {
    let beyond = at.as_nanos() % CHECK_INTERVAL.as_nanos();
    match u64::try_from(beyond) {
        Ok(0) | Err(_) => at,
        Ok(beyond) => at + CHECK_INTERVAL - Duration::from_nanos(beyond),
    }
}

fn seconds_of(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// Whole seconds, rounded up: a record never shortens a lease.
fn seconds_up(time: Duration) -> i64 {
    let seconds = time.as_secs() + u64::from(time.subsec_nanos() > 0);
    i64::try_from(seconds).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
