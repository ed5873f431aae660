//! Writes the keys of Lock and Campaign calls, and deletes the keys of calls that were abandoned.
//!
//! A proposal cannot be cancelled, and a key whose client has left would block all other clients until its lease expires.
//! The member therefore follows each call's proposal to its result, even if the client is gone. When the last call for a
//! key has ended and no client uses the key, the member deletes it.
//!
//! A client may repeat its call with the same lease at any time and on any member, and then finds the same key. Such a
//! call writes the key again before it is answered. The delete compares the mod revision, so it spares a key that another
//! call has written since. A client that runs two calls for one key on two members at once, and abandons the later one
//! while it waits, loses the key for both.
//!
//! None of this is replicated. If the member stops, or cannot learn the result of a write, the key stays until its lease
//! expires.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metastore_proto::etcdserverpb::TxnResponse;

use crate::api::auth::Caller;
use crate::api::command::{Command, Request};
use crate::api::error::RequestError;
use crate::api::lock::{LockCallEnd, LockRequest, LockResponse};
use crate::api::response::{ClientResponse, CommandResponse};
use crate::member::context::Context;
use crate::member::{Output, Report};
use crate::state::concurrency;

/// The Lock and Campaign calls on this member, and their keys.
#[derive(Default)]
pub(crate) struct LockKeys {
    calls: BTreeMap<u64, Call>,
    /// The keys that have a call or a cleanup.
    keys: BTreeMap<Vec<u8>, KeyUse>,
    /// The cleanups that wait for their next attempt, ordered by its time.
    due: BTreeSet<(Duration, Vec<u8>)>,
}

/// What a proposal of this protocol is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LockProposal {
    /// Creates or rewrites the key of the call with this id.
    Write(u64),
    /// Deletes this key.
    Cleanup(Vec<u8>),
}

struct Call {
    key: Vec<u8>,
    stage: Stage,
}

enum Stage {
    Writing(Box<Writing>),
    /// The client has its response, and the call waits until its key is the oldest.
    Queued(Written),
}

/// A call with a proposal in flight.
struct Writing {
    token: u64,
    request: LockRequest,
    /// Set while the proposal is a rewrite.
    found: Option<Found>,
    is_abandoned: bool,
}

/// A key that existed when a call tried to create it.
struct Found {
    create_revision: i64,
    /// The response that the client gets after the rewrite.
    response: CommandResponse,
    rewrite: Command,
}

/// The create revision and the mod revision of a key after a call has written it.
#[derive(Clone, Copy)]
struct Written {
    created: i64,
    modified: i64,
}

/// What this member knows about the use of one key.
#[derive(Default)]
struct KeyUse {
    calls: usize,
    /// The create revision of the key at the last write.
    created: i64,
    /// From the first to the last of these revisions, only calls on this member have written the key.
    first_write: i64,
    last_write: i64,
    /// Whether the key is deleted when its last call has ended.
    is_unused: bool,
    /// The create revision of the key when a call acquired it, or 0.
    acquired: i64,
    cleanup: Option<Cleanup>,
}

/// The deletion of a key, provided that it still has the mod revision `modified`.
struct Cleanup {
    modified: i64,
    attempts: u32,
}

/// How often a cleanup is proposed before the key is left to its lease, and the pause between two attempts.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl LockKeys {
    /// Begins a call and returns its first proposal.
    pub(crate) fn handle_request(
        &mut self,
        token: u64,
        request: LockRequest,
    ) -> (LockProposal, Command) {
        let (id, create) = (request.call, request.create.clone());
        let key = concurrency::key(&request.name, request.lease);
        self.keys.entry(key.clone()).or_default().calls += 1;
        let stage = Stage::Writing(Box::new(Writing {
            token,
            request,
            found: None,
            is_abandoned: false,
        }));
        let earlier = self.calls.insert(id, Call { key, stage });
        assert!(earlier.is_none(), "each lock call has its own id");
        (LockProposal::Write(id), create)
    }

    /// Ends a call, or lets it end with the result of its proposal. A call that has already failed is unknown here.
    pub(crate) fn handle_end(&mut self, cx: &Context, id: u64, end: LockCallEnd) {
        let Some(Call { key, stage }) = self.calls.get_mut(&id) else {
            return;
        };
        match stage {
            Stage::Writing(writing) => writing.is_abandoned = true,
            Stage::Queued(written) => {
                key_use(&mut self.keys, key).record_end(*written, end);
                self.remove_call(cx, id);
            }
        }
    }

    /// Takes the result of a proposal. Returns the next proposal of the same call, if it needs one.
    pub(crate) fn handle_result(
        &mut self,
        cx: &mut Context,
        proposal: LockProposal,
        result: Result<CommandResponse, RequestError>,
    ) -> Option<(LockProposal, Command)> {
        match proposal {
            LockProposal::Write(id) => Some((proposal, self.handle_write(cx, id, result)?)),
            LockProposal::Cleanup(key) => {
                self.handle_cleanup(cx, key, result.err());
                None
            }
        }
    }

    /// Returns the next cleanup that is due.
    pub(crate) fn poll(&mut self, cx: &Context) -> Option<(LockProposal, Command)> {
        self.deadline().filter(|at| *at <= cx.now)?;
        let (_, key) = self.due.pop_first()?;
        let cleanup = key_use(&mut self.keys, &key).cleanup.as_mut();
        let cleanup = cleanup.expect("a key is due only while it has a cleanup");
        cleanup.attempts += 1;
        let delete = concurrency::delete_unchanged_key(&key, cleanup.modified);
        // The client may have lost its permissions, but its key would still block all others.
        let command = Command::new(Request::Txn(delete), Caller::Server);
        Some((LockProposal::Cleanup(key), command))
    }

    /// Answers all waiting clients with an error.
    pub(crate) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        for call in std::mem::take(self).calls.into_values() {
            if let Stage::Writing(writing) = call.stage {
                cx.respond(writing.token, Err(error.clone()));
            }
        }
    }

    /// When the next cleanup is due.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Whether no call and no cleanup is left.
    pub(crate) fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.keys.is_empty() && self.due.is_empty()
    }

    /// Takes the result of a create or a rewrite. Either answers the client or returns the next command.
    fn handle_write(
        &mut self,
        cx: &mut Context,
        id: u64,
        result: Result<CommandResponse, RequestError>,
    ) -> Option<Command> {
        // The call is gone if the member has stopped.
        let Call { key, stage } = self.calls.get_mut(&id)?;
        let Stage::Writing(writing) = stage else {
            unreachable!("a call has one proposal at a time, and none after its response");
        };
        let found = writing.found.take();
        let (written, response) = match result {
            Ok(CommandResponse::Txn(txn)) if txn.succeeded => {
                let created = found.as_ref().map(|it| it.create_revision);
                let written = key_use(&mut self.keys, key).record_write(created, &txn);
                let response = response(found, CommandResponse::Txn(txn));
                (Some(written), Ok(response))
            }
            // The value of a client that has left must not replace a later one, so its call writes nothing more.
            Ok(CommandResponse::Txn(_)) if writing.is_abandoned => {
                (None, Err(RequestError::DeadlineExceeded))
            }
            // The key was deleted before the rewrite.
            Ok(CommandResponse::Txn(_)) if found.is_some() => {
                return Some(writing.request.create.clone());
            }
            Ok(CommandResponse::Txn(txn)) => return Some(writing.begin_rewrite(key, txn)),
            // The response was too large to keep, which the caller reports as an error.
            other => (None, other.map(|it| response(None, it))),
        };
        cx.respond(writing.token, response);
        match written.filter(|_| !writing.is_abandoned) {
            Some(written) => *stage = Stage::Queued(written),
            None => self.remove_call(cx, id),
        }
        None
    }

    fn handle_cleanup(&mut self, cx: &mut Context, key: Vec<u8>, error: Option<RequestError>) {
        // The key is gone if the member has stopped.
        let Some(key_use) = self.keys.get_mut(&key) else {
            return;
        };
        let cleanup = key_use.cleanup.as_ref().expect("it has been proposed");
        if let Some(error) = error {
            cx.output(Output::Report(Report::LockKeyCleanupFailed(error)));
            if cleanup.attempts < ATTEMPTS_MAX {
                self.due.insert((cx.now + RETRY_PAUSE, key));
                return;
            }
        }
        // If a call on this member has written the key in the meantime, it may need another cleanup.
        key_use.is_unused &= key_use.last_write != cleanup.modified;
        key_use.cleanup = None;
        self.release(cx, key);
    }

    fn remove_call(&mut self, cx: &Context, id: u64) {
        let call = self.calls.remove(&id).expect("a call ends once");
        key_use(&mut self.keys, &call.key).calls -= 1;
        self.release(cx, call.key);
    }

    /// Once a key has neither a call nor a cleanup, schedules its deletion if it is unused, and forgets it otherwise.
    fn release(&mut self, cx: &Context, key: Vec<u8>) {
        let key_use = key_use(&mut self.keys, &key);
        if key_use.calls > 0 || key_use.cleanup.is_some() {
            return;
        }
        if !key_use.is_unused {
            self.keys.remove(&key);
            return;
        }
        key_use.cleanup = Some(Cleanup {
            modified: key_use.last_write,
            attempts: 0,
        });
        self.due.insert((cx.now, key));
    }
}

impl Writing {
    /// Returns the command that writes the key again which the create has found.
    fn begin_rewrite(&mut self, key: &[u8], txn: TxnResponse) -> Command {
        let create_revision = concurrency::found_key(&txn).map_or(0, |it| it.create_revision);
        let LockRequest { value, create, .. } = &self.request;
        let (lease, value) = (self.request.lease, value.clone());
        let rewrite = concurrency::rewrite_key(key, create_revision, lease, value);
        let rewrite = Command::new(Request::Txn(rewrite), create.caller().clone());
        self.found = Some(Found {
            create_revision,
            response: CommandResponse::Txn(txn),
            rewrite: rewrite.clone(),
        });
        rewrite
    }
}

impl KeyUse {
    /// Records a write of a call. `existing` is the create revision of the key, unless this write has created it.
    fn record_write(&mut self, existing: Option<i64>, txn: &TxnResponse) -> Written {
        let modified = txn.header.map_or(0, |header| header.revision);
        let replaced = concurrency::found_key(txn).map(|it| it.mod_revision);
        if replaced != Some(self.last_write) {
            // Nobody uses a new key yet. A key that was written through another member may have an owner there, whatever
            // the earlier calls on this member have seen.
            self.first_write = modified;
            self.is_unused = existing.is_none();
        }
        let created = existing.unwrap_or(modified);
        (self.created, self.last_write) = (created, modified);
        Written { created, modified }
    }

    /// Records the end of a call that has written the key.
    fn record_end(&mut self, written: Written, end: LockCallEnd) {
        let is_current = written.modified >= self.first_write;
        match end {
            LockCallEnd::Acquired => {
                // A key that was created after this one is not the one that the client owns.
                self.is_unused &= self.created > written.created;
                self.acquired = self.acquired.max(written.created);
            }
            LockCallEnd::AbandonedWhileWaiting if is_current => {
                self.is_unused = self.acquired != written.created;
            }
            // If the call did not create the key, an earlier call may have acquired it.
            LockCallEnd::Abandoned | LockCallEnd::AbandonedWhileWaiting => {}
        }
    }
}

fn key_use<'a>(keys: &'a mut BTreeMap<Vec<u8>, KeyUse>, key: &[u8]) -> &'a mut KeyUse {
    let key_use = keys.get_mut(key);
    key_use.expect("a key is known while it has a call or a cleanup")
}

/// The response to a call whose last proposal had the response `last`.
fn response(found: Option<Found>, last: CommandResponse) -> ClientResponse {
    let (created, rewrite) = match found {
        Some(found) => (found.response, Some((found.rewrite, last))),
        None => (last, None),
    };
    ClientResponse::Lock(Box::new(LockResponse { created, rewrite }))
}
