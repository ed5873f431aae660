//! Reads the backup flags.

use std::path::PathBuf;
use std::time::Duration;

use super::ConfigError;
use super::value::FlagValues;

const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The settings of scheduled backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupConfig {
    /// A directory, or `s3://BUCKET/PREFIX`.
    pub url: String,
    /// The interval between snapshots. At least 100 ms.
    pub interval: Duration,
    /// The interval between change files, at least 100 ms. `None` means that changes are not backed up.
    pub changes_interval: Option<Duration>,
    /// The number of snapshots that are kept. Not 0.
    pub retention: u32,
    /// Whether files are compressed with zstd.
    pub compresses: bool,
    /// The file with the public keys of age. `None` means that backups are not encrypted.
    pub recipients_file: Option<PathBuf>,
    /// The file with the secret that authenticates backups.
    pub hmac_key_file: Option<PathBuf>,
}

pub(super) fn read(settings: &FlagValues) -> Result<Option<BackupConfig>, ConfigError> {
    let url = settings.text("backup-url");
    if url.is_empty() {
        let given = [
            "backup-interval",
            "backup-changes-interval",
            "backup-retention",
            "backup-compression",
            "backup-recipients-file",
            "backup-hmac-key-file",
        ]
        .into_iter()
        .find(|it| settings.is_given(it));
        return given.map_or(Ok(None), |flag| {
            Err(ConfigError::Needs {
                setting: format!("--{flag}"),
                needed: "--backup-url".into(),
            })
        });
    }
    if url.contains('@') && url.contains("://") {
        return Err(settings.invalid(
            "backup-url",
            "…".into(),
            "give the keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into(),
        ));
    }
    if url.split('/').next().is_some_and(|it| it.contains(':')) && !url.starts_with("s3://") {
        return Err(settings.invalid(
            "backup-url",
            url,
            "expected a directory, or s3://BUCKET/PREFIX".into(),
        ));
    }
    let interval = |flag| match settings.duration(flag) {
        short if short < INTERVAL_MIN => Err(settings.invalid(
            flag,
            format!("{short:?}"),
            "expected at least 100ms, with a unit such as s or h".into(),
        )),
        interval => Ok(interval),
    };
    let has_changes = !settings.duration("backup-changes-interval").is_zero();
    Ok(Some(BackupConfig {
        url,
        interval: interval("backup-interval")?,
        changes_interval: has_changes
            .then(|| interval("backup-changes-interval"))
            .transpose()?,
        retention: settings.unsigned_32("backup-retention"),
        compresses: settings.text("backup-compression") == "zstd",
        recipients_file: settings.path("backup-recipients-file"),
        hmac_key_file: settings.path("backup-hmac-key-file"),
    }))
}

impl BackupConfig {
    /// Other settings are ignored if they are empty, misspelt, or beside a configuration file. For a key, that would publish
    /// the data. `names` are those of all arguments, variables and entries of the file.
    pub(super) fn check_no_key_is_ignored(&self, names: &[String]) -> Result<(), ConfigError> {
        for (word, flag, file) in [
            ("recip", "backup-recipients-file", &self.recipients_file),
            ("hmac", "backup-hmac-key-file", &self.hmac_key_file),
        ] {
            let means_it = |name: &&String| {
                ["backup", word]
                    .iter()
                    .all(|it| name.to_lowercase().contains(it))
            };
            if let (None, Some(name)) = (file, names.iter().find(means_it)) {
                return Err(ConfigError::IgnoredKey {
                    name: name.clone(),
                    flag,
                });
            }
        }
        Ok(())
    }
}
