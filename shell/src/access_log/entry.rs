//! Collects the access log records of one call, from its start to its response.

use std::time::{Duration, SystemTime};

use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::key::KeyRange;
use metastore_core::api::response::CommandResponse;
use metastore_core::mvcc::{RangeSelection, TxnSelection, txn};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::response_op::Response as Done;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
};
use metastore_proto::metastorepb::access::Action;
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::record::{Outcome, Record, Target};
use super::{AccessLog, user_of};
use crate::overload::Call;

/// So many operations of a transaction get a record each. The other writes share one.
const OPERATIONS_MAX: usize = 128;

/// A call is expensive from so many keys or bytes on.
const EXPENSIVE_KEYS: i64 = 10_000;
const EXPENSIVE_BYTES: usize = 1 << 20;

/// A call in progress. If it is dropped before it has ended, its client has left, and a write may still take effect.
pub(crate) struct Entry<'a> {
    log: &'a AccessLog,
    record: Record,
    arrived: Instant,
    /// `None` for a range, whose target is in the record.
    command: Option<Command>,
    has_ended: bool,
}

/// A target with the keys that it has counted or changed.
type Operation<'a> = (Target<'a>, i64);

impl AccessLog {
    /// Begins the entry of a range. Returns `None` if the range is not recorded.
    #[inline]
    pub(crate) fn range(
        &self,
        call: &Call,
        request: &RangeRequest,
        caller: &Caller,
    ) -> Option<Box<Entry<'_>>> {
        self.records(|| !request.range_end.is_empty()).then(|| {
            let mut entry = self.begin(call, caller);
            entry.record.set_target(read(request));
            entry
        })
    }

    /// Begins the entry of a command. Returns `None` if the command is not recorded.
    #[inline]
    pub(crate) fn command(&self, call: &Call, command: &Command) -> Option<Box<Entry<'_>>> {
        let has_range = || match command.request() {
            Request::DeleteRange(delete) => !delete.range_end.is_empty(),
            Request::Txn(request) => txn::may_be_expensive(request),
            _ => false,
        };
        self.records(has_range).then(|| {
            let mut entry = self.begin(call, command.caller());
            entry.command = Some(command.clone());
            entry
        })
    }

    /// Records the request for a watcher.
    pub(crate) fn watch(
        &self,
        call: &Call,
        caller: &Caller,
        range: KeyRange<'_>,
        is_denied: impl FnOnce() -> bool,
    ) {
        if self.files.is_some() {
            let mut entry = self.begin(call, caller);
            entry.record.set_target(target(Action::Watch, range));
            entry.arrived = Instant::now();
            entry.end_with(if is_denied() {
                Code::PermissionDenied
            } else {
                Code::Ok
            });
        }
    }

    #[inline]
    fn records(&self, has_range: impl FnOnce() -> bool) -> bool {
        self.files.is_some() || self.slow.is_some() && has_range()
    }

    fn begin(&self, call: &Call, caller: &Caller) -> Box<Entry<'_>> {
        let (address, arrived) = (call.connection.address, call.arrived());
        let method = call.rpc.get().map_or("", |it| it.method());
        let mut entry = Box::new(Entry {
            log: self,
            record: Record::EMPTY,
            arrived,
            command: None,
            has_ended: false,
        });
        // In its place, so that it is not copied.
        entry.record.set_client(address, user_of(caller), method);
        entry
    }
}

impl Entry<'_> {
    /// Ends a call without a response.
    pub(crate) fn end_with(&mut self, code: Code) {
        let outcome = Outcome {
            code,
            revision: 0,
            response_bytes: 0,
        };
        match self.command.take() {
            Some(command) => self.end_request(outcome, command.request(), None),
            None => self.end_read(outcome, 0),
        }
    }

    pub(crate) fn end_range(&mut self, result: &Result<RangeSelection, Status>) {
        match result {
            Ok(found) => self.end_read(success(found.header, found.kvs_bytes()), found.count()),
            Err(status) => self.end_with(status.code()),
        }
    }

    pub(crate) fn end_read_txn(&mut self, result: &Result<TxnSelection, Status>) {
        let found = match result {
            Ok(found) => found,
            Err(status) => return self.end_with(status.code()),
        };
        let command = self.command.take().expect("the entry is that of a command");
        let Request::Txn(request) = command.request() else {
            unreachable!("the command is a transaction");
        };
        let mut operations = Vec::new();
        add_operations(branch(request, found.succeeded()), &[], &mut operations);
        for ((_, keys), range) in operations.iter_mut().zip(found.ranges()) {
            *keys = range.count();
        }
        self.end_txn(
            success(found.header, found.kvs_bytes()),
            request,
            &operations,
        );
    }

    pub(crate) fn end_command(&mut self, result: &Result<CommandResponse, Status>) {
        use CommandResponse::{DeleteRange, LeaseRevoked, Put, Txn};
        let outcome = match result {
            Ok(Put(done)) => success(done.header, done.encoded_len()),
            Ok(DeleteRange(done)) => success(done.header, done.encoded_len()),
            Ok(Txn(done)) => success(done.header, done.encoded_len()),
            Ok(LeaseRevoked(done)) => success(done.header, done.encoded_len()),
            Ok(_) => success(None, 0),
            Err(status) => return self.end_with(status.code()),
        };
        let command = self.command.take().expect("the entry is that of a command");
        self.end_request(outcome, command.request(), result.as_ref().ok());
    }

    fn end_request(
        &mut self,
        outcome: Outcome,
        request: &Request,
        response: Option<&CommandResponse>,
    ) {
        let of_lease = |action, lease| {
            (
                Target {
                    lease,
                    ..target(action, KeyRange::One(&[]))
                },
                0,
            )
        };
        let only = match (request, response) {
            (Request::Put(request), _) => (put(request), 1),
            (Request::DeleteRange(request), Some(CommandResponse::DeleteRange(done))) => {
                (delete(request), done.deleted)
            }
            (Request::DeleteRange(request), _) => (delete(request), 1),
            (Request::Txn(request), response) => {
                let mut operations = Vec::new();
                match response {
                    Some(CommandResponse::Txn(done)) => add_operations(
                        branch(request, done.succeeded),
                        &done.responses,
                        &mut operations,
                    ),
                    _ => add_both_branches(request, &mut operations),
                }
                return self.end_txn(outcome, request, &operations);
            }
            (Request::LeaseRevoke(revoke), _) => of_lease(Action::Revoke, revoke.id),
            (Request::LeaseGrant(grant), _) => of_lease(Action::Other, grant.id),
            // It changes nothing that lasts.
            (Request::Login(_), _) => return self.end_read(outcome, 0),
            _ => of_lease(Action::Other, 0),
        };
        self.end(outcome, &[only]);
    }

    fn end_txn(&mut self, outcome: Outcome, request: &TxnRequest, operations: &[Operation<'_>]) {
        let compared = request.compare.first();
        match compared.filter(|_| operations.is_empty()) {
            Some(it) => self.end(
                outcome,
                &[(
                    target(Action::Read, KeyRange::new(&it.key, &it.range_end)),
                    0,
                )],
            ),
            None => self.end(outcome, operations),
        }
    }

    /// Ends with the target that the record has.
    fn end_read(&mut self, outcome: Outcome, keys: i64) {
        let is_slow = self.set_outcome(outcome, keys);
        self.record.set_keys(keys);
        self.log.push(&self.record, false);
        if let Some(slow) = self.log.slow.as_ref().filter(|_| is_slow) {
            slow.push(&self.record);
        }
    }

    fn end(&mut self, outcome: Outcome, operations: &[Operation<'_>]) {
        let keys = operations.iter().map(|(_, keys)| keys).sum();
        let is_slow = self.set_outcome(outcome, keys);
        let may_have_happened =
            matches!(outcome.code, Code::Ok | Code::Cancelled | Code::Unavailable);
        let record = |(target, keys): Operation<'_>| {
            let mut record = self.record.clone();
            record.set_target(target);
            record.set_keys(keys);
            record
        };
        let (first, rest) = operations.split_at(operations.len().min(OPERATIONS_MAX));
        for operation in first {
            self.log.push(
                &record(*operation),
                may_have_happened && is_change(operation),
            );
        }
        if let Some((start, end, keys)) = span(rest) {
            let many = target(Action::Many, KeyRange::new(start, &end));
            self.log.push(&record((many, keys)), may_have_happened);
        }
        if let Some(slow) = self.log.slow.as_ref().filter(|_| is_slow)
            && let Some((most_expensive, _)) = operations.iter().max_by_key(|(_, keys)| *keys)
        {
            slow.push(&record((*most_expensive, keys)));
        }
    }

    /// Returns whether the call was slow or expensive.
    fn set_outcome(&mut self, outcome: Outcome, keys: i64) -> bool {
        self.has_ended = true;
        let (took, now) = (self.arrived.elapsed(), SystemTime::UNIX_EPOCH.elapsed());
        let micros = |time: Duration| time.as_secs() * 1_000_000 + u64::from(time.subsec_micros());
        let duration = u32::try_from(micros(took)).unwrap_or(u32::MAX);
        self.record
            .set_outcome(outcome, now.map_or(1, micros), duration);
        keys >= EXPENSIVE_KEYS
            || outcome.response_bytes >= EXPENSIVE_BYTES
            || self.log.slow.as_ref().is_some_and(|it| took >= it.after)
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end_with(Code::Cancelled);
        }
    }
}

fn success(header: Option<ResponseHeader>, response_bytes: usize) -> Outcome {
    Outcome {
        code: Code::Ok,
        revision: header.map_or(0, |it| it.revision),
        response_bytes,
    }
}

fn is_change((target, keys): &Operation<'_>) -> bool {
    match target.action {
        Action::Read | Action::Watch => false,
        Action::Delete => *keys > 0,
        Action::Put | Action::Many | Action::Revoke | Action::Other => true,
    }
}

/// The smallest range around all changes, and their keys. `None` without any.
fn span<'a>(operations: &[Operation<'a>]) -> Option<(&'a [u8], Vec<u8>, i64)> {
    let changes = operations.iter().filter(|it| is_change(it));
    let start = changes.clone().map(|(it, _)| it.range.start()).min()?;
    let ends = changes.clone().map(|(it, _)| match it.range {
        KeyRange::Between(_, end) => (false, end, false),
        KeyRange::One(key) => (false, key, true),
        KeyRange::From(_) => (true, &[][..], true),
    });
    // A zero byte makes the key after a key, and of nothing the open end.
    let (_, last, needs_zero) = ends.max()?;
    let end = [last, &[0][..usize::from(needs_zero)]].concat();
    Some((start, end, changes.map(|(_, keys)| keys).sum()))
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    match succeeded {
        true => &request.success,
        false => &request.failure,
    }
}

fn add_both_branches<'a>(request: &'a TxnRequest, all: &mut Vec<Operation<'a>>) {
    add_operations(&request.success, &[], all);
    add_operations(&request.failure, &[], all);
}

/// Adds the operations of a branch. Those without a response may have done anything.
fn add_operations<'a>(
    branch: &'a [RequestOp],
    responses: &[ResponseOp],
    all: &mut Vec<Operation<'a>>,
) {
    for (index, operation) in branch.iter().enumerate() {
        let response = responses.get(index).and_then(|it| it.response.as_ref());
        let keys = match response {
            Some(Done::ResponseRange(done)) => done.count,
            Some(Done::ResponseDeleteRange(done)) => done.deleted,
            _ => 1,
        };
        match (&operation.request, response) {
            (Some(Op::RequestRange(request)), _) => all.push((read(request), keys)),
            (Some(Op::RequestPut(request)), _) => all.push((put(request), keys)),
            (Some(Op::RequestDeleteRange(request)), _) => all.push((delete(request), keys)),
            (Some(Op::RequestTxn(nested)), Some(Done::ResponseTxn(done))) => {
                add_operations(self::branch(nested, done.succeeded), &done.responses, all);
            }
            (Some(Op::RequestTxn(nested)), _) => add_both_branches(nested, all),
            (None, _) => {}
        }
    }
}

fn target(action: Action, range: KeyRange<'_>) -> Target<'_> {
    Target {
        action,
        range,
        lease: 0,
    }
}

fn read(request: &RangeRequest) -> Target<'_> {
    target(
        Action::Read,
        KeyRange::new(&request.key, &request.range_end),
    )
}

fn put(request: &PutRequest) -> Target<'_> {
    Target {
        lease: request.lease,
        ..target(Action::Put, KeyRange::One(&request.key))
    }
}

fn delete(request: &DeleteRangeRequest) -> Target<'_> {
    target(
        Action::Delete,
        KeyRange::new(&request.key, &request.range_end),
    )
}
