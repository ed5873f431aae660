//! `metastore snapshot status`.

use std::env;
use std::path::PathBuf;

use anyhow::{Context, Result};
use metastore_core::etcd_snapshot::{Contents, Database};
use serde_json::json;

use crate::snapshot::conversion::{Conversion, Options};
use crate::snapshot::file::SnapshotFile;
use crate::snapshot::keys::KeyFlags;

/// Verify a snapshot as a restore would, and show what it contains
///
/// This needs free space in TMPDIR equal to the size of the file, or twice its unpacked size.
#[derive(clap::Args)]
pub(super) struct SnapshotStatus {
    /// A snapshot, or member/snap/db of a stopped etcd
    file: PathBuf,
    /// The output format. json includes the fields that etcdutl prints
    #[arg(long, short, default_value = "table", value_parser = ["table", "json"])]
    write_out: String,
    #[command(flatten)]
    keys: KeyFlags,
}

impl SnapshotStatus {
    pub(super) fn run(self) -> Result<()> {
        let file = SnapshotFile::open(&self.file, &env::temp_dir(), &self.keys.load()?)?;
        let options = Options {
            skip_hash_check: !file.has_hash(),
            ..Options::default()
        };
        let mut conversion = Conversion::new(&env::temp_dir(), options)?;
        conversion.add(&file)?;
        let imported = conversion.check().context(file.name.clone())?;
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
