//! The responses on which the releases of etcd differ, and where MetaStore therefore has to differ from one of them.
//! `docs/reference/compatibility.md` lists the choices.

use std::path::Path;

use metastore_test_support::etcd_programs::clean_command;
use metastore_test_support::operation::{Operation, Response, for_each_range};
use metastore_test_support::server_process::run_to_exit;

/// The second number of the version of this program.
pub(crate) fn minor_release(etcd: &Path) -> u32 {
    let text = run_to_exit(clean_command(etcd).arg("--version")).stdout;
    let minor = text.split('.').nth(1).and_then(|it| it.parse().ok());
    minor.expect("a version")
}

/// Returns both responses without the parts in which MetaStore follows another release.
pub(crate) fn forgive(
    minor_release: u32,
    operation: &Operation,
    actual: &Response,
    reference: &Response,
) -> [Response; 2] {
    let (mut actual, mut reference) = (actual.clone(), reference.clone());
    for_each_range(
        operation,
        &mut actual,
        &mut reference,
        &mut |request, actual, reference| {
            let has_no_leases = reference.kvs.iter().all(|it| it.lease == 0);
            if minor_release == 7 && request.keys_only && has_no_leases {
                actual.kvs.iter_mut().for_each(|it| it.lease = 0);
            }
        },
    );
    if minor_release == 5 && is_forgiven_in_3_5(operation, &actual, &reference) {
        return [actual.clone(), actual];
    }
    [actual, reference]
}

fn is_forgiven_in_3_5(operation: &Operation, actual: &Response, reference: &Response) -> bool {
    let is_error = |response: &Response, texts: &[&str]| matches!(response, Response::Error { message, .. } if texts.iter().any(|it| message.ends_with(it)));
    match operation {
        // It ignores an unknown order.
        Operation::Range(_) => is_error(actual, &["invalid sort option"]),
        // It checks all puts before the first range, so of two errors it may report the other.
        Operation::Txn(_) => {
            is_error(actual, &["has been compacted", "is a future revision"])
                && is_error(reference, &["key not found", "requested lease not found"])
        }
        _ => false,
    }
}
