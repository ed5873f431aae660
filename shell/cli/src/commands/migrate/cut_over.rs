//! The cut-over. A CORRUPT alarm stops all writes on the source, and is disarmed again if any later step fails.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use metastore_client::Client;
use metastore_core::auth::StoredAuth;
use metastore_core::etcd_snapshot::{Contents, Database, Metadata};
use metastore_proto::etcdserverpb::alarm_request::AlarmAction;
use metastore_proto::etcdserverpb::{AlarmRequest, AlarmType, AuthStatusRequest};
use tokio::time::Instant;

use super::replay::{Replay, diverged};
use super::{auth, comparison};
use crate::commands::{save, until_signal};
use crate::snapshot::file::SnapshotFile;

/// Performs the cut-over. Temporary snapshots are stored in `folder`.
pub(super) async fn run(replay: &mut Replay, folder: &Path, is_bumped: bool) -> Result<()> {
    let sides = replay.sides.clone();
    say!("preparing the cut-over");
    let prepared = until_signal(async {
        // Password hashes can be read only from a snapshot.
        let users = metadata(&sides.target, folder).await?.auth.to_stored();
        replay.leases.revoke_ended().await?;
        replay.catch_up().await?;
        check_no_alarm(&sides.source).await?;
        Ok(users)
    });
    let users = prepared
        .await
        .context("the cut-over has not started, and the source is unchanged")?;
    let began = Instant::now();
    let finished = async {
        // This call is never retried or interrupted: one left in flight could arrive after the call that disarms the
        // alarm.
        let activate = request(AlarmAction::Activate);
        let raised = sides.source.call_once(&activate).await;
        raised.context("the alarm may still be raised; if so, run `etcdctl alarm disarm`")?;
        say!("stopped writes on the source with a CORRUPT alarm");
        until_signal(finish(replay, &users, folder, is_bumped)).await
    };
    if let Err(error) = finished.await {
        match alarm(&sides.source, AlarmAction::Deactivate).await {
            Ok(_) => {
                bail!("the cut-over has failed, and the source accepts writes again: {error:#}")
            }
            Err(_) => bail!(
                "the cut-over has failed, and the source rejects writes until you run `etcdctl alarm disarm`: {error:#}"
            ),
        }
    }
    say!(
        "cut over at revision {} in {:.1?}; now stop the source, and point the clients at the target",
        replay.revision.get(),
        began.elapsed()
    );
    say!(
        "to keep the source instead, run `etcdctl alarm disarm` on it before any client has moved"
    );
    Ok(())
}

pub(super) async fn check_no_alarm(source: &Client) -> Result<()> {
    ensure!(
        !alarm(source, AlarmAction::Get).await?,
        "the source has a CORRUPT alarm; if it is from an earlier cut-over and no client has moved, run `etcdctl alarm disarm` there"
    );
    Ok(())
}

async fn finish(
    replay: &mut Replay,
    users: &StoredAuth,
    folder: &Path,
    is_bumped: bool,
) -> Result<()> {
    let sides = replay.sides.clone();
    let (last, hashes_are_equal) = tokio::try_join!(
        metadata(&sides.source, folder),
        comparison::compare_hashes(replay, is_bumped)
    )?;
    let revision = replay.revision.get();
    if !hashes_are_equal {
        ensure!(
            comparison::have_equal_keys(&sides, revision).await?,
            diverged(revision)
        );
        say!("both sides have the same keys at revision {revision}");
    }
    replay.leases.copy(&last).await?;
    let wanted = last.auth.to_stored();
    if wanted != *users {
        auth::copy(&sides.target, users, &wanted).await?;
        let copied = StoredAuth {
            revision: wanted.revision,
            ..metadata(&sides.target, folder).await?.auth.to_stored()
        };
        ensure!(
            copied == wanted,
            "users or roles were changed on the target; run this command again"
        );
    }
    say!(
        "both sides have {} leases, {} users and {} roles",
        last.leases.len(),
        wanted.users.len(),
        wanted.roles.len()
    );
    // The alarm does not block changes of users and roles, and someone may have disarmed it.
    let auth = sides.source.call(&AuthStatusRequest {}).await?;
    ensure!(
        (auth.enabled, auth.auth_revision) == (wanted.enabled, wanted.revision)
            && alarm(&sides.source, AlarmAction::Get).await?
            && sides.source.header().await?.revision == revision,
        "the source changed during the cut-over; run this command again"
    );
    ensure!(
        sides.target.header().await?.revision == revision,
        diverged(revision)
    );
    Ok(())
}

/// Reads the current users, roles and leases of a cluster from a snapshot.
async fn metadata(client: &Client, folder: &Path) -> Result<Metadata> {
    let file = crate::snapshot::temporary_file(folder)?;
    client.header().await?;
    save::download(client, &file, false).await?;
    Ok(Database::open(&SnapshotFile::new(file, String::new())?, Contents::Snapshot)?.1)
}

/// Returns whether the response lists an alarm.
async fn alarm(source: &Client, action: AlarmAction) -> Result<bool> {
    Ok(!source.call(&request(action)).await?.alarms.is_empty())
}

/// Member 0 stands for the whole cluster.
fn request(action: AlarmAction) -> AlarmRequest {
    AlarmRequest {
        action: action.into(),
        member_id: 0,
        alarm: AlarmType::Corrupt.into(),
    }
}
