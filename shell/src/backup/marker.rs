//! The contents of a `.verified` file: one line of JSON, and with a key a second line with the HMAC-SHA-256 of the first in
//! hexadecimal. The HMAC does not cover the line break. Release 0.2.0 left the file empty.

use anyhow::{Context, Result, ensure};
use metastore_core::api::history::Stamp;
use serde::{Deserialize, Serialize};

use super::encoding::Stored;
use super::keys::HmacKeys;

/// Describes one backup. It is not encrypted, and holds nothing that clients have stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// Where the backup was written: `CLUSTER/MEMBER/SERIES/NAME`, or `CLUSTER/MEMBER/` for `snapshot save`.
    pub path: String,
    /// The bytes of the file.
    pub stored: Stored,
    /// Short names of the keys that protect a scheduled backup.
    pub keys: Vec<String>,
    /// The ids of all members at that time, in hexadecimal.
    pub members: Vec<String>,
    /// The stamp that this backup has left in the raft log.
    pub stamp: Option<Stamp>,
    /// For a snapshot, the stamps of the backups from which it descends.
    pub continues: Vec<Stamp>,
}

impl Marker {
    /// No marker is nearly as large as this, in bytes.
    pub const BYTES_MAX: usize = 1 << 20;

    /// The contents of the file.
    pub fn encode(&self, keys: Option<&HmacKeys>) -> Vec<u8> {
        let line = serde_json::to_string(self).expect("it has no maps");
        let tag = keys.map(|it| hex::encode(it.sign(line.as_bytes())) + "\n");
        format!("{line}\n{}", tag.unwrap_or_default()).into()
    }

    /// Whether the contents of a file have a line for an HMAC.
    pub fn has_hmac(bytes: &[u8]) -> bool {
        bytes.trim_ascii_end().contains(&b'\n')
    }

    /// Parses the contents of a file. Returns `None` for an empty one.
    ///
    /// # Errors
    /// If the file is damaged, or if `keys` are given and none of them has authenticated it.
    pub fn decode(bytes: &[u8], keys: Option<&HmacKeys>) -> Result<Option<Self>> {
        let end = memchr::memchr(b'\n', bytes).unwrap_or(bytes.len());
        let (line, tag) = bytes.split_at(end);
        if let Some(keys) = keys {
            ensure!(
                Self::has_hmac(bytes),
                "its .verified file has no HMAC, so it was written without a key, or by somebody else"
            );
            ensure!(
                hex::decode(tag.trim_ascii()).is_ok_and(|tag| keys.verify(line, &tag)),
                "the HMAC in its .verified file matches no key of --hmac-key-file, so it was written with another key, or altered"
            );
        }
        let marker = (!bytes.is_empty()).then(|| serde_json::from_slice(line));
        marker.transpose().context(
            "its .verified file is damaged; empty that file to rely on the checksums inside the backup",
        )
    }

    /// The folder in [`Marker::path`], without a trailing slash.
    pub fn folder(&self) -> &str {
        self.path.rsplit_once('/').map_or("", |it| it.0)
    }

    /// Checks that the backup has not been moved into the place of another one. It was found as `path` below `url`. Whoever
    /// can write there has chosen `path`. The operator has chosen `url`, which may be a copy under any name, so only its
    /// parts that look like ids are compared.
    pub fn check_path(&self, url: &str, path: &str) -> Result<()> {
        let is_id = |it: &&str| it.len() > 12 && u64::from_str_radix(it, 16).is_ok();
        let above = url.rsplit('/').filter(|it| !["", "."].contains(it));
        let found = path.rsplit('/').chain(above.take_while(is_id));
        ensure!(
            found
                .zip(self.path.rsplit('/'))
                .all(|(found, written)| found == written),
            "it was written as {}, and has been renamed or moved",
            self.path.escape_debug()
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(letters: &str) -> HmacKeys {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = letters.chars().map(|it| it.to_string().repeat(32) + "\n");
        std::fs::write(&file, lines.collect::<String>()).unwrap();
        HmacKeys::load(file.path()).unwrap()
    }

    #[test]
    fn a_key_accepts_nothing_but_what_it_has_authenticated() {
        let (marker, both) = (Marker::default(), keys("ba"));
        let bytes = marker.encode(Some(&keys("a")));
        let is_refused = |bytes: &[u8]| Marker::decode(bytes, Some(&both)).is_err();
        assert!(is_refused(&marker.encode(None)) && is_refused(&marker.encode(Some(&keys("ca")))));
        for at in 0..bytes.len() - 1 {
            let mut altered = bytes.clone();
            altered[at] ^= 1;
            assert!(is_refused(&altered) && is_refused(&bytes[..at]), "{at}");
        }
        assert_eq!(Marker::decode(&bytes, Some(&both)).unwrap(), Some(marker));
    }

    #[test]
    fn a_folder_may_be_copied_but_not_into_the_place_of_another() {
        let ids = |text: &str| text.replace('#', "000000000000000");
        let marker = Marker {
            path: ids("1#/2#/3#/n"),
            ..Marker::default()
        };
        for (url, path, is_right) in [
            ("b", "1#/2#/3#/n", true),
            ("s3://b", "prefix/1#/2#/3#/n", true),
            ("b/1#/2#/", "3#/n", true),
            ("9#/copy", "n", true),
            ("b", "1#/2#/3#/m", false),
            ("b", "1#/2#/x/n", false),
            ("b", "9#/2#/3#/n", false),
            ("b/9#//", "2#/3#/n", false),
            ("b/9#", "n", false),
        ] {
            assert_eq!(
                marker.check_path(&ids(url), &ids(path)).is_ok(),
                is_right,
                "{url} {path}"
            );
        }
    }
}
