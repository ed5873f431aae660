//! Describes the actions of members and watchers in sentences for the story. These events do not appear in the trace.

use std::fmt::Display;
use std::ops::RangeInclusive;

use metastore_checkers::memberships::{Committed, Step};
use metastore_core::raft::types::Vote;
use metastore_core::state::published::Published;
use metastore_core::storage::wal::Record;
use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

use super::event::Kind;
use crate::cluster::Process;
use crate::runner::trace::Trace;

/// Records that a process has recovered from its disk.
pub(crate) fn recovered(trace: &Trace, id: u64, revision: i64) {
    let words = format_args!("m{id} runs, at revision {revision}");
    trace.keep(id, || (Kind::Recovered(revision), words.to_string()));
}

/// Records that a member gained or lost leadership.
pub(crate) fn leads(trace: &Trace, id: u64, term: u64, leads: bool) {
    trace.keep(id, || match leads {
        true => (Kind::Elected(term), format!("m{id} leads term {term}")),
        false => (Kind::Deposed, format!("m{id} no longer leads")),
    });
}

/// Records that a member wrote a vote. A committed vote only names the leader.
pub(crate) fn voted(trace: &Trace, id: u64, vote: &Vote) {
    let (term, candidate) = (vote.leader_id.term, vote.leader_id.voted_for);
    let words = format_args!("m{id} votes for m{candidate} in term {term}");
    if !vote.committed {
        trace.keep(id, || (Kind::Voted(term), words.to_string()));
    }
}

/// Records whether these WAL records truncate or replace entries of a member's log.
pub(crate) fn log_cut(trace: &Trace, id: u64, records: &[Record]) {
    for record in records {
        let (verb, index) = match record {
            Record::TruncateFrom { index } => ("truncates its log from", index),
            Record::Purge { index, .. } => ("installs a snapshot at", index),
            _ => continue,
        };
        trace.keep(id, || {
            (Kind::Storage, format!("m{id} {verb} entry {index}"))
        });
    }
}

/// Records the view that a process is about to publish.
pub(crate) fn applied(trace: &Trace, process: &Process, published: &Published) {
    let (id, before) = (process.id, process.published.borrow());
    let entries = before.applied + 1..=published.applied;
    let revisions = before.view.revision() + 1..=published.view.revision();
    if entries.is_empty() && revisions.is_empty() {
        return;
    }
    trace.keep(id, || {
        let mut words = format!("m{id} applies {}", span(("entry", "entries"), &entries));
        if !revisions.is_empty() {
            words += &format!(": {}", span(REVISIONS, &revisions));
        }
        (Kind::Applied { entries, revisions }, words)
    });
}

/// Records that a membership was applied for the first time.
pub(crate) fn committed(trace: &Trace, committed: &Committed) {
    let (id, what) = match committed.step {
        Step::Added { id, .. } => (id, "is added"),
        Step::Removed { id } => (id, "is removed"),
        Step::Promoted { id } => (id, "is promoted"),
        Step::Updated { id, .. } => (id, "gets other URLs"),
        Step::Internal => return,
    };
    let words = format_args!("m{id} {what}: {}", committed.configuration);
    trace.keep(None, || (Kind::Membership, words.to_string()));
}

/// Records that a client created a watcher on a member.
pub(crate) fn watches(trace: &Trace, (client, id): (u64, u64), create: &WatchCreateRequest) {
    trace.keep(id, || {
        let (key, end) = (create.key.escape_ascii(), create.range_end.escape_ascii());
        let from = match create.start_revision {
            0 => "now".to_owned(),
            start => format!("revision {start}"),
        };
        let words = format!("client {client} watches [{key}, {end}) on m{id} from {from}");
        (Kind::Watches(client), words)
    });
}

/// Records that a client received a response on a watch stream.
pub(crate) fn received(trace: &Trace, (client, id): (u64, u64), response: &WatchResponse) {
    let records = response.events.iter().filter_map(|event| event.kv.as_ref());
    let mut revisions = records.map(|record| record.mod_revision);
    let Some(first) = revisions.next() else {
        return;
    };
    let revisions = first..=revisions.next_back().unwrap_or(first);
    trace.keep(id, || {
        let events = span(REVISIONS, &revisions);
        let words = format!("client {client} receives from m{id} the events of {events}");
        (Kind::Received { client, revisions }, words)
    });
}

fn span<T: Display + PartialOrd>((one, many): (&str, &str), range: &RangeInclusive<T>) -> String {
    match range.start() < range.end() {
        true => format!("{many} {} to {}", range.start(), range.end()),
        false => format!("{one} {}", range.end()),
    }
}

const REVISIONS: (&str, &str) = ("revision", "revisions");
