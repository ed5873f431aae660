//! `metastore snapshot status` and `metastore snapshot list`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{env, io};

use anyhow::{Context, Result};
use metastore_core::backup::RecoveryPoint;
use metastore_core::etcd_snapshot::{Contents, Database, Imported};
use metastore_server::tooling::backup_names as names;
use serde_json::json;

use super::backups::BackupSource;
use crate::snapshot::conversion::{Conversion, Options};
use crate::snapshot::file::SnapshotFile;

/// Verify a snapshot as a restore would, and show what it contains
///
/// This needs free space in TMPDIR equal to the size of the file.
#[derive(clap::Args)]
pub(super) struct Status {
    /// A snapshot, or member/snap/db of a stopped etcd
    file: PathBuf,
    /// The output format. json includes the fields that etcdutl prints
    #[arg(long, short, default_value = "table", value_parser = ["table", "json"])]
    write_out: String,
}

/// List the backups that members have written
#[derive(clap::Args)]
pub(super) struct List {
    /// The --backup-url of the members
    url: String,
    /// Also read the newest backup of each series as a restore would. This needs twice its size in TMPDIR
    #[arg(long)]
    verify: bool,
}

impl Status {
    pub(super) fn run(self) -> Result<()> {
        let file = SnapshotFile::open(&self.file, &env::temp_dir())?;
        let options = Options {
            skip_hash_check: !file.has_hash(),
            ..Options::default()
        };
        let mut conversion = Conversion::new(&env::temp_dir(), options)?;
        conversion.add(&file)?;
        let imported = check(conversion).context(file.name.clone())?;
        let (_, metadata) = Database::open(&file, Contents::Snapshot)?;
        let (hash, bytes) = Database::hash_and_size(&file)?;
        let hash = match self.write_out.as_str() {
            "json" => json!(hash),
            _ => json!(format!("{hash:x}")),
        };
        let fields = [
            ("hash", hash),
            ("revision", json!(imported.revision)),
            ("totalKey", json!(imported.keys)),
            ("totalSize", json!(bytes)),
            ("version", json!(metadata.storage_version)),
            ("compactRevision", json!(metadata.compact_revision)),
            ("leases", json!(metadata.leases.len())),
            ("users", json!(metadata.auth.user_names().len())),
            ("roles", json!(metadata.auth.role_names().len())),
            ("authEnabled", json!(metadata.auth.is_enabled())),
            ("hasSha256", json!(file.has_hash())),
        ];
        if self.write_out == "json" {
            say!("{}", serde_json::Value::from_iter(fields));
        } else {
            for (name, value) in fields {
                say!("{name:<16} {}", value.to_string().trim_matches('"'));
            }
        }
        Ok(())
    }
}

impl List {
    pub(super) async fn run(self) -> Result<()> {
        let backups = BackupSource::open(&self.url).await;
        let backups = backups.context(self.url.clone())?;
        for series in backups.catalog.series() {
            for chain in series.chains() {
                let (first, last) = (&chain[0], &chain[chain.len() - 1]);
                say!(
                    "{}{}  revision {} to {}  {:?} to {:?}",
                    series.path,
                    names::of_file(first),
                    first.position.revision,
                    last.position.revision,
                    names::time(first),
                    names::time(last)
                );
            }
        }
        if !backups.catalog.has_one_history() {
            say!("note: {}", backups.several_histories());
        }
        for series in backups.catalog.series().iter().filter(|_| self.verify) {
            let url = format!("{}/{}", self.url.trim_end_matches('/'), series.path);
            let verify = async {
                let mut conversion = Conversion::new(&env::temp_dir(), Options::default())?;
                let selected = backups.select(RecoveryPoint::Newest, Some(&series.name));
                backups
                    .read(selected.await?, &mut conversion, &env::temp_dir())
                    .await?;
                check(conversion)
            };
            let imported = verify.await.context(url.clone())?;
            say!("{url} restores to revision {}", imported.revision);
        }
        Ok(())
    }
}

/// Runs the remaining steps of a restore and discards the output.
fn check(conversion: Conversion) -> Result<Imported> {
    let import = conversion.import(io::empty())?;
    Ok(import.finish(&BTreeMap::from([(1, Vec::new())]))?)
}
