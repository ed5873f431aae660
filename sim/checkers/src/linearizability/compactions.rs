//! Checks that compacted revisions cannot be read, and that every acknowledged compaction raises the compact revision.

use metastore_core::api::response::CommandResponse;

use super::wrong;
use crate::Failure;
use crate::history::{Ending, Record};
use crate::model::Op;
use crate::revision_history::RevisionHistory;

/// The compactions of a history, each with its revision.
pub(super) struct Compactions<'a>(Vec<(i64, &'a Record)>);

impl<'a> Compactions<'a> {
    pub(super) fn of(history: &'a [Record]) -> Self {
        let asked = history.iter().filter_map(|record| match record.op {
            Op::Compact { revision, .. } => Some((revision, record)),
            _ => None,
        });
        Self(asked.collect())
    }

    /// Checks that a linearizable read did not return a revision that an acknowledged compaction had removed.
    pub(super) fn check_not_compacted(&self, record: &Record, at: i64) -> Result<(), Failure> {
        let ended_before = |other: &Record| {
            let end = other.ended.as_ref();
            is_acknowledged(other) && end.is_some_and(|(ended, _)| *ended < record.begun)
        };
        let forbids = |(revision, other): &&(i64, &Record)| *revision > at && ended_before(other);
        match self.0.iter().find(forbids) {
            Some((_, other)) if !record.op.is_serializable() => {
                let why = format!("readable after {other}");
                Err(wrong("compaction", record, &why))
            }
            _ => Ok(()),
        }
    }

    /// Checks that an acknowledged compaction raised the compact revision to a revision that existed.
    pub(super) fn acknowledged(
        &self,
        record: &Record,
        answered_at: i64,
        revision_history: &RevisionHistory,
    ) -> Result<(), Failure> {
        let (Op::Compact { revision, .. }, Some((ended, _))) = (&record.op, &record.ended) else {
            return Err(wrong("answers", record, "an answer of another kind"));
        };
        if *revision > answered_at {
            let why = "there was no such revision yet";
            return Err(wrong("compaction", record, why));
        }
        if !revision_history.compacted_by(*revision, ended.time) {
            let why = "no member has published this compact revision";
            return Err(wrong("compaction", record, why));
        }
        let is_other = |other: &Record| other.begun != record.begun && is_acknowledged(other);
        let mut others = self.0.iter().filter(|(_, other)| is_other(other));
        let below = others.find(|(to, other)| {
            let before = other.ended.as_ref();
            let before = before.is_some_and(|(ended, _)| *ended < record.begun);
            to == revision || to > revision && before
        });
        match below {
            Some((_, other)) => {
                let why = format!("it cannot raise the compact revision after {other}");
                Err(wrong("compaction", record, &why))
            }
            None => Ok(()),
        }
    }

    /// Whether another request for the same compaction may have been applied by the time this one ended.
    pub(super) fn other_may_have(&self, record: &Record, revision: i64) -> bool {
        let end = record.ended.as_ref().map(|(ended, _)| *ended);
        self.0.iter().any(|(to, other)| {
            let happened = other.ended.as_ref();
            let refused = happened.is_some_and(|(_, ending)| ending.had_no_effect());
            let is_other = other.begun != record.begun && end.is_none_or(|end| other.begun < end);
            *to == revision && is_other && !refused
        })
    }
}

fn is_acknowledged(record: &Record) -> bool {
    let ending = record.ended.as_ref().map(|(_, ending)| ending);
    matches!(ending, Some(Ending::Wrote(CommandResponse::Compact { .. })))
}
