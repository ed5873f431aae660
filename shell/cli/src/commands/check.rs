//! `metastore check`: reads a data directory as a starting member would, but does not modify it.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use metastore_core::mvcc::ValueError;
use metastore_core::mvcc::View;
use metastore_core::raft;
use metastore_core::state::StateView;
use metastore_disk::checkpoint_file::Checkpoints;
use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_disk::files::RealFiles;
use metastore_disk::peer_directories;
use metastore_disk::recovery::decode_log;
use metastore_disk::store::{Scrub, StoreFiles, StoreOptions};
use metastore_disk::wal_error::WalError;
use metastore_disk::wal_recovery::read_chain;
use metastore_server::tooling::{index_bytes_max, supported_version};

/// Inspect a data directory and report any damage, without modifying it
///
/// This needs as much memory as the member does. The exit code is 1 if the member could not start from the directory,
/// or if a value is damaged.
#[derive(clap::Args)]
pub(super) struct Check {
    /// The data directory of a stopped member, or a copy of its folder `member`
    data_dir: PathBuf,
    /// The member's --wal-dir, if it has one
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
}

impl Check {
    pub(super) fn run(self) -> Result<()> {
        check_values(&self.load()?.kv)
    }

    fn describe_owner(&self) -> Result<MemberIdentity> {
        let path = self.data_dir.display();
        ensure!(
            self.data_dir.is_dir(),
            "{path} is not a directory; `metastore snapshot status` checks a snapshot"
        );
        let (identity, is_in_use) = DataDir::inspect(&self.data_dir)?;
        ensure!(
            !is_in_use,
            "a member is writing to {path}; stop it, or ask it with `etcdctl endpoint status`"
        );
        let identity = identity.with_context(|| {
            format!(
                "{path} has no file member/identity, so this is not the data directory of a MetaStore member; if it is from etcd, give its snap/db to `metastore snapshot status`"
            )
        })?;
        let (id, cluster) = (identity.member_id, identity.cluster_id);
        say!(
            "member      {} ({id:x}) of cluster {cluster:x}",
            identity.name
        );
        Ok(identity)
    }

    /// Reads and describes the directory, and returns the state after all of its entries.
    pub(super) fn load(self) -> Result<StateView> {
        let (path, identity) = (self.data_dir.display(), self.describe_owner()?);
        let member = DataDir::member_folder(&self.data_dir)?;
        let checkpoints = Checkpoints::at(Arc::new(RealFiles), &member.join("snap"));
        let files = checkpoints.list()?;
        let mut store = StoreFiles::open(checkpoints, StoreOptions::default())?;
        let newest = files.first();
        let checkpoint = newest
            .map(|it| match it.bytes > index_bytes_max() {
                true => store.verify(it),
                false => store.load(it),
            })
            .transpose();
        match (&checkpoint, newest) {
            (Err(error), _) => say!("checkpoint  DAMAGED: {error}"),
            (Ok(Some((keys, _))), Some(it)) => {
                let bytes = it.bytes + keys.view().files().bytes();
                say!("checkpoint  up to entry {}, {bytes} bytes", it.index);
            }
            _ => say!("checkpoint  none yet"),
        }
        let dir = self.wal_dir.unwrap_or_else(|| member.join("wal"));
        let log = peer_directories::read(&RealFiles, &dir, identity.directory_id())
            .and_then(|_| read_chain(&RealFiles, &dir, identity.log(), newest.map(|it| it.index)))
            .and_then(|it| it.ok_or(WalError::Missing { dir }));
        match &log {
            Err(error) => say!("WAL         DAMAGED: {error}"),
            Ok(log) => say!("WAL         {} entries", log.replayed.entries.len()),
        }
        let (Ok(checkpoint), Ok(log)) = (checkpoint, log) else {
            bail!("{path} is damaged");
        };
        if let Some(torn) = log.torn {
            say!(
                "torn write  {} from byte {}: it was never acknowledged, and the next start truncates it",
                torn.path.display(),
                torn.offset
            );
        }
        let log = decode_log(log.replayed, newest, checkpoint.as_ref())
            .map_err(|it| anyhow!("the WAL is damaged: {it}"))?;
        let (term, index) = log.last_position();
        say!("last entry  term {term}, index {index}");
        let replayed = raft::replay(checkpoint, log);
        let state = replayed.map_err(|it| anyhow!(it))?.view();
        ensure!(
            state.cluster.version <= supported_version(),
            "{path} was written by a newer release; check it with that release"
        );
        let revision = state.kv.revision();
        say!("revision    {revision}, including entries that may not be committed");
        describe(&state)?;
        Ok(state)
    }
}

/// Reads all values that are in files, and lists the damaged ones.
fn check_values(view: &View) -> Result<()> {
    let mut count = 0;
    for error in Scrub::all(view).flatten() {
        if let ValueError::Damaged(damage) = error {
            say!(
                "value       DAMAGED: key \"{}\": {damage}",
                damage.record.key().escape_ascii()
            );
            count += 1;
        }
    }
    ensure!(
        count == 0,
        "damaged values: {count}. The member can start, and repairs them if it has peers. Otherwise overwrite or delete these keys, and compact"
    );
    say!("nothing is damaged");
    Ok(())
}

/// Prints a summary of the keys, leases, users and alarms.
fn describe(state: &StateView) -> Result<()> {
    let StateView { kv, auth, .. } = state;
    let (first, hash) = (kv.compact_revision().max(1), kv.hash_kv(0)?.hash);
    say!("history     from revision {first}, HashKV {hash}");
    say!("keys        {}", kv.key_count());
    say!("leases      {}", state.leases.len());
    let enabled = match auth.is_enabled() {
        true => "enabled",
        false => "disabled",
    };
    let (users, roles) = (auth.user_names().len(), auth.role_names().len());
    say!("auth        {enabled}, {users} users, {roles} roles");
    for alarm in &state.cluster.alarms {
        let kind = alarm.kind().as_str_name();
        say!("alarm       {kind} of member {:x}", alarm.member_id);
    }
    Ok(())
}
