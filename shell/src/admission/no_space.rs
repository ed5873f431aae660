//! The response to a write for which there is no space, and the log lines that explain it to the operator.

use std::sync::Arc;

use metastore_core::api::alarm::Alarm;
use metastore_core::api::auth::Caller;
use metastore_core::api::error::SpaceError;
use metastore_core::api::key::KeyRange;
use metastore_core::auth::Access;
use metastore_core::state::published::Published;
use metastore_core::state::quota;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::logging::rate_limit::LogRateLimit;
use crate::metrics;
use crate::rpc::status;

/// Caches what has filled the store, and limits the log lines about refused writes.
#[derive(Default)]
pub(super) struct SpaceReport(Mutex<Reported>);

#[derive(Default)]
struct Reported {
    /// The alarm and the compact revision for which `largest_prefixes` is, or is being, computed. That reads the whole
    /// store, and the result changes little until the next compaction.
    subject: Option<(Alarm, i64)>,
    largest_prefixes: Option<String>,
    log_limit: LogRateLimit,
}

impl SpaceReport {
    /// What has filled the store. `None` without a NOSPACE alarm, and until another thread has found it out.
    fn largest_prefixes(self: &Arc<Self>, published: &Arc<Published>) -> Option<String> {
        let alarm = published.alarms().find(|it| it.until_bytes.is_some());
        let alarm = alarm.filter(|_| published.limits.broken_disk.is_none())?;
        let subject = Some((*alarm, published.view.compact_revision()));
        let mut reported = self.0.lock();
        if reported.subject != subject {
            (reported.subject, reported.largest_prefixes) = (subject, None);
            let (this, published) = (Arc::clone(self), Arc::clone(published));
            tokio::task::spawn_blocking(move || {
                let usage = report(&published);
                if published.usage.is_nearly_full(published.limits) {
                    tracing::warn!(
                        usage,
                        "NOSPACE is raised until deletes and a compaction have freed 5%"
                    );
                }
                let mut reported = this.0.lock();
                if reported.subject == subject {
                    reported.largest_prefixes = Some(usage);
                }
            });
        }
        reported.largest_prefixes.clone()
    }

    /// Says why a write was refused, where neither an alarm nor the text of the error does.
    fn log(&self, error: &SpaceError, caller: &Caller, published: &Published) {
        let may_log = |what| self.0.lock().log_limit.allows(what, Instant::now());
        match (error, caller) {
            (SpaceError::Leases, Caller::User(user, _)) if may_log("leases") => tracing::warn!(
                user = &**user,
                "refused a lease, because the leases of this user take an eighth of the quota. Revoke those that it \
                 does not need, or raise --quota-backend-bytes or the memory limit"
            ),
            (SpaceError::Backend | SpaceError::Memory, _)
                if published.alarms().next().is_none() && may_log("store") =>
            {
                tracing::warn!(
                    in_use = published.usage.bytes,
                    quota = published.usage.bytes_max(published.limits),
                    "refused a write that does not fit into the store. Delete keys and compact, or raise \
                     --quota-backend-bytes or the memory limit"
                );
            }
            _ => {}
        }
    }

    /// The status of a write that admission or apply has refused for lack of space. Clients compare its text, so the
    /// largest prefixes go into the `metastore-space` metadata, for callers who may read all keys.
    pub(super) fn status(
        self: &Arc<Self>,
        error: &SpaceError,
        caller: &Caller,
        published: &Arc<Published>,
    ) -> Status {
        let mut status = status::from_space(error);
        if let SpaceError::Prefix(_) = error {
            metrics::OVER_QUOTA.with_label_values(&["prefix"]).inc();
            return status;
        }
        self.log(error, caller, published);
        let report = self.largest_prefixes(published);
        let all_keys = Access::Read(KeyRange::From(&[0]));
        if published.authorize(caller, all_keys).is_ok()
            && let Some(report) = report.and_then(|it| it.parse().ok())
        {
            status.metadata_mut().insert("metastore-space", report);
        }
        status
    }
}

fn report(published: &Published) -> String {
    let prefixes = quota::largest_prefixes(&published.view, 5).into_iter();
    let prefixes = prefixes.map(|(bytes, prefix)| match prefix {
        [] => format!(", {bytes} in keys without a slash"),
        _ => format!(
            ", {bytes} under {}",
            prefix[..prefix.len().min(100)].escape_ascii()
        ),
    });
    format!(
        "{} bytes in use{}",
        published.bytes_in_use,
        prefixes.collect::<String>()
    )
}
