//! The injected faults that change a recovered state and log. See [`crate::failpoint`].

use metastore_proto::etcdserverpb::TxnRequest;
use openraft::EntryPayload;

use super::log_storage::RecoveredLog;
use super::state_machine::StateMachineData;
use crate::api::command::{Command, Request};
use crate::failpoint::{Failpoint, Failpoints};

/// Returns the recovered state and log, changed only by injected faults.
pub(crate) fn with_recovery_faults(
    failpoints: Failpoints,
    mut data: StateMachineData,
    mut log: RecoveredLog,
) -> (StateMachineData, RecoveredLog) {
    if failpoints.is(Failpoint::ForgetsCompaction) {
        data.state.forget_compaction();
    }
    if failpoints.is(Failpoint::ReusesRevision) {
        let last = log.entries.iter_mut().rev().find(|entry| {
            matches!(&entry.payload, EntryPayload::Normal(command)
                if matches!(command.request(), Request::Put(_)))
        });
        if let Some(entry) = last {
            entry.payload = EntryPayload::Blank;
        }
    }
    if failpoints.is(Failpoint::TearsTransaction) {
        for entry in log.entries.iter_mut().rev() {
            if let EntryPayload::Normal(command) = &entry.payload
                && let Request::Txn(txn) = command.request()
                && txn.success.len() > 1
            {
                entry.payload = EntryPayload::Normal(only_first_operation(txn));
                break;
            }
        }
    }
    (data, log)
}

fn only_first_operation(txn: &TxnRequest) -> Command {
    let mut first = txn.clone();
    first.success.truncate(1);
    Request::Txn(first).into()
}
