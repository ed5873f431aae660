//! Checks that the history explains every error that the state machine returned.

use metastore_core::api::error::KvError;

use super::{Compactions, wrong};
use crate::Failure;
use crate::history::{Moment, Record};
use crate::model::Op;
use crate::revision_history::RevisionHistory;

/// Looks for the cause of an error. `floor` is the newest revision that was known when the request started.
pub(super) fn check_error(
    compactions: &Compactions<'_>,
    record: &Record,
    ended: Moment,
    error: KvError,
    floor: i64,
    revision_history: &RevisionHistory,
) -> Result<(), Failure> {
    let at = match record.op {
        // The lease checker says whether the lease may have been gone.
        Op::Put { lease, .. } | Op::Campaign { lease, .. }
            if lease != 0 && error == KvError::LeaseNotFound =>
        {
            return Ok(());
        }
        Op::Compact { revision, .. } => revision,
        _ => record.op.reads_at(),
    };
    let compact_revision = |least| revision_history.compacted_by(least, ended.time);
    let check_error = match error {
        // The newest revision can always be read, and a request without a revision cannot name a missing one.
        _ if at == 0 => false,
        KvError::Compacted if matches!(record.op, Op::Compact { .. }) => {
            // The request itself must not be the cause, because it would then have been applied twice.
            compact_revision(at + 1)
                || revision_history.compacted_before(at, record.begun.time)
                || compact_revision(at) && compactions.other_may_have(record, at)
        }
        KvError::Compacted => compact_revision(at + 1),
        // The checker of monotonic reads says whether this member had that revision before.
        KvError::FutureRevision => at > floor || record.op.is_serializable(),
        _ => false,
    };
    match check_error {
        true => Ok(()),
        false => {
            let why = "nothing in the history explains the error";
            Err(wrong("answers", record, why))
        }
    }
}
