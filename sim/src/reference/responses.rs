//! Checks the responses of a member against the entries that were committed while it had the request.

use metastore_core::api::command::Request;
use metastore_core::api::error::{MembershipError, RequestError};
use metastore_core::api::lease::{LeaseRequestKind, LeaseResponse};
use metastore_core::api::request::ClientRequest;
use metastore_core::api::response::ClientResponse;

use super::difference::{brief, same};
use super::reconfiguration::lacks_started;
use super::{Model, Outcome, Reference, error_text, fingerprint};

/// The number of entries that a leader may apply later than its follower, because it pauses between them.
const LEADER_LAG_MAX: u64 = 20;

/// A request that a member has not answered yet.
pub(super) struct Pending {
    pub(super) request: ClientRequest,
    /// The first entry that no member had applied when the request arrived.
    next_index: u64,
    /// The applied index of this member at that time.
    applied: u64,
}

impl Reference {
    /// Registers a request that arrives at a member with this applied index.
    pub(super) fn register(&mut self, request: &ClientRequest, applied: u64) -> Pending {
        if let ClientRequest::Propose(command) = request {
            // An automatic compaction may be equal to that of a client, so compactions get no real limit.
            let is_compaction = matches!(command.request(), Request::Compact(_));
            *self.allowed.entry(fingerprint(command)).or_default() += if is_compaction {
                u64::from(u32::MAX)
            } else {
                1
            };
        }
        Pending {
            request: request.clone(),
            next_index: self.next_index(),
            applied,
        }
    }

    /// Checks the response of a member that has published the index `applied`.
    pub(super) fn check_response(
        &mut self,
        pending: &Pending,
        response: &Result<ClientResponse, RequestError>,
        applied: u64,
    ) -> Result<(), String> {
        use RequestError::{
            Auth, Corrupt, DeadlineExceeded, Kv, Lease, NoSpace, NotLeader, TooManyRequests,
        };
        match (&pending.request, response) {
            (ClientRequest::Propose(command), Ok(ClientResponse::Applied(response))) => {
                // If the member knew of the alarm when the request arrived, earlier expiries precede its entry.
                self.expiries_stopped |= self.at(pending.applied).is_some()
                    && self.since(pending.applied).all(Model::is_corrupt);
                self.check_result(
                    fingerprint(command),
                    &Ok(response.clone()),
                    pending.next_index..applied + 1,
                )
            }
            (
                ClientRequest::Propose(command),
                Err(error @ (Kv(_) | Lease(_) | Auth(_) | NoSpace(_) | Corrupt)),
            ) => self.check_result(
                fingerprint(command),
                &Err(error_text(error)),
                pending.next_index..self.next_index(),
            ),
            (
                ClientRequest::Propose(command),
                Err(NotLeader { .. } | TooManyRequests | DeadlineExceeded),
            ) => self.use_up(fingerprint(command)),
            (ClientRequest::ReadIndex, Ok(_)) if applied + 1 < pending.next_index => Err(format!(
                "it has applied only entry {applied}, but entry {} was applied before the read began",
                pending.next_index - 1
            )),
            (ClientRequest::Lease(kind), Ok(ClientResponse::Lease(response))) => {
                // Only the list is not linearizable.
                let from = match kind {
                    LeaseRequestKind::List => pending.applied,
                    _ => pending.next_index.saturating_sub(1),
                };
                match from < self.first.max(1)
                    || self.since(from).any(|it| explains(it, *kind, response))
                {
                    true => Ok(()),
                    false => Err(format!(
                        "no state from entry {from} on has {}",
                        brief(response)
                    )),
                }
            }
            (
                ClientRequest::ChangeMembership(change),
                Err(RequestError::Membership(MembershipError::NotEnoughStarted)),
            ) => {
                let mut states = self.since(pending.applied.saturating_sub(LEADER_LAG_MAX));
                let is_true = states.any(|it| lacks_started(change, &it.members));
                is_true
                    .then_some(())
                    .ok_or("enough voters have started".into())
            }
            _ => Ok(()),
        }
    }

    /// One of these entries must be the command, and have this result.
    fn check_result(
        &self,
        command: u64,
        found: &Outcome,
        indexes: std::ops::Range<u64>,
    ) -> Result<(), String> {
        let mut wrong = None;
        for index in indexes.clone() {
            if let Some((_, fingerprint, expected)) =
                self.step(index).and_then(|it| it.command.as_ref())
                && *fingerprint == command
            {
                match same("result", found, expected) {
                    Ok(()) => return Ok(()),
                    Err(why) => wrong = Some(format!("it is entry {index}:\n{why}")),
                }
            }
        }
        Err(wrong.unwrap_or_else(|| {
            let found = brief(found);
            format!("the result is {found}, but none of the entries {indexes:?} is this request")
        }))
    }
}

/// Whether the response to a lease request is true in this state. A lease whose time is up counts as gone before its
/// entry is applied, so only the `leases` checker can judge such a response.
fn explains(model: &Model, kind: LeaseRequestKind, response: &LeaseResponse) -> bool {
    let has_ttl = |id, ttl| {
        model
            .leases
            .get(&id)
            .is_some_and(|it| it.ttl_seconds == ttl)
    };
    match (kind, response) {
        (LeaseRequestKind::Renew(id), LeaseResponse::Renewed { ttl_seconds }) => {
            *ttl_seconds == 0 || has_ttl(id, *ttl_seconds)
        }
        (LeaseRequestKind::TimeToLive(id), LeaseResponse::TimeToLive(status)) => {
            status.as_ref().is_none_or(|it| has_ttl(id, it.ttl_seconds))
        }
        (LeaseRequestKind::List, LeaseResponse::List(ids)) => {
            ids.len() == model.leases.len() && model.leases.keys().all(|id| ids.contains(id))
        }
        _ => false,
    }
}
