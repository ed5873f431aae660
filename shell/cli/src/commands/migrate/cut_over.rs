//! The cut-over. A CORRUPT alarm stops all writes on the source, and is disarmed again if any later step fails.
//!
//! Whatever takes time in proportion to the store happens before the alarm.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use metastore_client::Client;
use metastore_core::auth::StoredAuth;
use metastore_core::etcd_snapshot::{Contents, Database, Metadata};
use metastore_proto::etcdserverpb::alarm_request::AlarmAction;
use metastore_proto::etcdserverpb::{AlarmRequest, AlarmType, AuthStatusRequest};
use metastore_proto::metastorepb::CutOverRequest;
use tokio::time::Instant;

use super::replay::{Replay, diverged};
use super::{auth, comparison};
use crate::commands::{save, until_signal};
use crate::snapshot::file::SnapshotFile;

/// The stores are compared again while writes are stopped if that took less than this before. Otherwise the last revisions
/// are verified only by their numbers.
const COMPARISON_TIME_MAX: Duration = Duration::from_millis(150);
const CATCH_UP_ROUNDS: u32 = 4;

const UNDO: &str = "to keep the source instead, stop the target and delete its data before any client has moved, and then run \
    `etcdctl alarm disarm` on the source";

/// What was found out before writes were stopped.
struct Preparation {
    source_auth: StoredAuth,
    target_auth: StoredAuth,
    is_small: bool,
}

/// Performs the cut-over. Temporary snapshots are stored in `folder`.
pub(super) async fn run(replay: &mut Replay, folder: &Path, is_bumped: bool) -> Result<()> {
    let sides = replay.sides.clone();
    say!("preparing the cut-over");
    let prepared = until_signal(prepare(replay, folder, is_bumped))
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
        until_signal(finish(replay, prepared, folder, is_bumped)).await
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
    let revision = replay.revision.get();
    // A call that fails may still have taken effect, so from here on the alarm stays.
    match sides.target.call(&CutOverRequest { revision }).await {
        Err(error) if !error.is_unimplemented() => {
            bail!("cannot record the cut-over, and the source rejects writes: {error}; {UNDO}")
        }
        _ => {}
    }
    say!(
        "cut over at revision {revision} in {:.1?}; now stop the source unless --after-cut-over does, and point the clients at the target unless it takes over their addresses",
        began.elapsed()
    );
    say!("{UNDO}");
    Ok(())
}

async fn prepare(replay: &mut Replay, folder: &Path, is_bumped: bool) -> Result<Preparation> {
    let sides = replay.sides.clone();
    // Password hashes can be read only from a snapshot.
    let target_auth = metadata(&sides.target, folder).await?.auth.to_stored();
    let source_auth = metadata(&sides.source, folder).await?.auth.to_stored();
    replay.catch_up().await?;
    let began = Instant::now();
    compare(replay, is_bumped).await?;
    let is_small = began.elapsed() < COMPARISON_TIME_MAX;
    replay.leases.revoke_ended().await?;
    // Each round has only the writes that arrived during the one before.
    for _ in 0..CATCH_UP_ROUNDS {
        replay.catch_up().await?;
    }
    check_no_alarm(&sides.source).await?;
    Ok(Preparation {
        source_auth,
        target_auth,
        is_small,
    })
}

async fn compare(replay: &mut Replay, is_bumped: bool) -> Result<()> {
    if !comparison::compare_hashes(replay, is_bumped).await? {
        let revision = replay.revision.get();
        ensure!(
            comparison::have_equal_keys(&replay.sides, revision).await?,
            diverged(revision)
        );
        say!("both sides have the same keys at revision {revision}");
    }
    Ok(())
}

pub(super) async fn check_no_alarm(source: &Client) -> Result<()> {
    ensure!(
        !alarm(source, AlarmAction::Get).await?,
        "the source has a CORRUPT alarm; if an earlier cut-over has finished, stop the source and use the target; {UNDO}"
    );
    Ok(())
}

async fn finish(
    replay: &mut Replay,
    prepared: Preparation,
    folder: &Path,
    is_bumped: bool,
) -> Result<()> {
    let sides = replay.sides.clone();
    match prepared.is_small {
        true => compare(replay, is_bumped).await?,
        false => replay.catch_up().await?,
    }
    let (revision, users) = (replay.revision.get(), &prepared.target_auth);
    let (ttls, wanted) = match replay.leases.source_ttls().await? {
        Some(ttls) if has_auth(&sides.source, &prepared.source_auth).await? => {
            (ttls, prepared.source_auth)
        }
        _ => {
            let last = metadata(&sides.source, folder).await?;
            (
                last.leases
                    .values()
                    .map(|it| (it.id, it.ttl_seconds))
                    .collect(),
                last.auth.to_stored(),
            )
        }
    };
    replay.leases.copy(&ttls).await?;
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
        ttls.len(),
        wanted.users.len(),
        wanted.roles.len()
    );
    // The alarm does not block changes of users and roles, and someone may have disarmed it.
    ensure!(
        has_auth(&sides.source, &wanted).await?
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

/// Whether the users and roles of a cluster are still these.
async fn has_auth(client: &Client, known: &StoredAuth) -> Result<bool> {
    let auth = client.call(&AuthStatusRequest {}).await?;
    Ok((auth.enabled, auth.auth_revision) == (known.enabled, known.revision))
}

/// Reads the current users, roles and leases of a cluster from a snapshot.
async fn metadata(client: &Client, folder: &Path) -> Result<Metadata> {
    let file = crate::snapshot::temporary_file(folder)?;
    client.header().await?;
    save::download(client, &file, false, Default::default()).await?;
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
