//! The alarms that a member shows, and the task that raises NOSPACE and disarms it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metastore_core::api::alarm::{Alarm, AlarmChange};
use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::RequestError;
use metastore_core::api::key::KeyRange;
use metastore_core::api::response::CommandResponse;
use metastore_core::auth::Access;
use metastore_core::state::published::Published;
use metastore_core::state::quota::{self, QuotaError};
use metastore_proto::etcdserverpb::{AlarmMember, AlarmType};
use tonic::Status;

use super::authorization::caller;
use super::{Context, status};

const INTERVAL: Duration = Duration::from_millis(200);

impl Context {
    /// The replicated alarms, and what only this member knows so far.
    pub(crate) fn alarms(&self) -> Vec<AlarmMember> {
        let published = self.published();
        let replicated = published
            .alarms()
            .filter(|it| !self.has_room_for(it))
            .copied();
        let mut all: BTreeSet<_> = replicated
            .chain(self.unraised())
            .map(|it| (it.kind, it.member_id))
            .collect();
        if published.rejection == Some(RequestError::Corrupt) {
            all.insert((AlarmType::Corrupt.into(), self.ids.member_id));
        }
        all.into_iter()
            .map(|(alarm, member_id)| AlarmMember { member_id, alarm })
            .collect()
    }

    /// Raises or disarms an alarm. Returns whether it was raised before.
    pub(super) async fn set_alarm(
        &self,
        alarm: Alarm,
        is_active: bool,
        caller: Caller,
    ) -> Result<bool, Status> {
        match self
            .propose(Command::new(
                Request::Alarm(AlarmChange { alarm, is_active }),
                caller,
            ))
            .await?
        {
            CommandResponse::AlarmChanged { was_active } => Ok(was_active),
            _ => Err(status::unexpected_response("an alarm")),
        }
    }

    /// The error of a full store. Clients compare its text, so what filled the store is in its metadata.
    pub(super) fn no_space(&self) -> Status {
        let mut status = status::space_exceeded();
        let may_see_keys = self
            .published()
            .authorize(&caller(), Access::Read(KeyRange::From(&[0])))
            .is_ok();
        if may_see_keys
            && let Some(report) = self
                .quota
                .report
                .load()
                .as_ref()
                .and_then(|it| it.parse().ok())
        {
            status.metadata_mut().insert("metastore-space", report);
        }
        status
    }

    /// Runs until the server stops. A proposal that fails is made again in the next round.
    pub(crate) async fn maintain_alarms(self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if let Some(alarm) = self.unraised() {
                self.raise(alarm).await;
            }
            let raised = self.published().cluster.alarms.clone();
            for alarm in raised {
                let has_ended =
                    self.has_room_for(&alarm) || self.published().alarms().all(|it| *it != alarm);
                if has_ended
                    && alarm.until_bytes.is_some()
                    && self.set_alarm(alarm, false, Caller::Server).await.is_ok()
                {
                    tracing::info!("the store has room again");
                }
            }
            if self.alarms().is_empty() {
                self.quota.report.store(None);
            }
        }
    }

    async fn raise(&self, alarm: Alarm) {
        let is_raised = self
            .published()
            .alarms()
            .any(|it| (it.kind, it.member_id) == (alarm.kind, alarm.member_id));
        if is_raised || self.set_alarm(alarm, true, Caller::Server).await.is_ok() {
            self.quota.forget_rejections();
        }
        let published = Arc::clone(&self.published());
        if self.quota.report.load().is_none()
            && let Ok(report) = tokio::task::spawn_blocking(move || report(&published)).await
        {
            tracing::warn!(
                usage = report,
                "NOSPACE is raised until deletes and a compaction have freed 5%"
            );
            self.quota.report.store(Some(Arc::new(report)));
        }
    }

    /// The alarm for a request that was just rejected.
    fn unraised(&self) -> Option<Alarm> {
        let published = self.published();
        let member_id = match self
            .quota
            .exceeded(&published, self.limits.admission.quota_bytes)?
        {
            QuotaError::Memory(least) => least.member,
            QuotaError::Quota | QuotaError::Alarm => self.ids.member_id,
        };
        let full = published
            .bytes_in_use
            .min(self.limits.admission.quota_bytes.unwrap_or(u64::MAX));
        Some(Alarm {
            member_id,
            kind: AlarmType::Nospace.into(),
            until_bytes: Some(full - full / 20),
        })
    }

    /// Whether the alarm is about this member or a former one, and the limits are no longer near.
    fn has_room_for(&self, alarm: &Alarm) -> bool {
        let published = self.published();
        let is_of_another = alarm.member_id != self.ids.member_id
            && published.members.iter().any(|it| it.id == alarm.member_id);
        alarm.until_bytes.is_some()
            && !is_of_another
            && quota::nearly_full(&published, self.limits.admission.quota_bytes).is_none()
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
