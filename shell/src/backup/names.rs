//! The names of backups and of their folders.
//!
//! ```text
//! CLUSTER/MEMBER/SERIES/NUMBER-TIME-REVISION-CHECKSUM-INDEX-DIGEST-HISTORY.db    a snapshot
//! CLUSTER/MEMBER/SERIES/NUMBER-…-HISTORY.changes                                 the revisions since the file before it
//! CLUSTER/MEMBER/SERIES/NUMBER-…-HISTORY.db.verified                             the marker of a snapshot
//! ```
//!
//! `SERIES` is a random number. Release 0.2.0 may have added a hyphen and more.
//!
//! A compressed or encrypted file has the same name as a plain one. A reader skips names that it does not know, so one
//! that lacks an encoding would otherwise restore an older state without an error.

use std::collections::BTreeMap;

use chrono::{DateTime, NaiveDateTime, Utc};
use metastore_core::backup::{BackupFile, Folder, Object, Position, SeriesId};
use metastore_core::etcd_snapshot::Contents;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The end of the name of a marker.
pub const MARKER: &str = ".verified";

/// The time in the file's name.
pub fn time(file: &BackupFile) -> DateTime<Utc> {
    DateTime::from_timestamp_millis(file.time_ms).expect("it came from a date")
}

/// The prefix that the names of a backup and its marker share. Prefixes ascend within a series.
pub(super) fn number(file: &BackupFile) -> String {
    format!("{:010}", file.number)
}

/// The name of a backup file, without its folder.
pub fn of_file(file: &BackupFile) -> String {
    let Position {
        index,
        digest,
        revision,
        checksum,
        history_id,
    } = file.position;
    let extension = if file.is_snapshot() { "db" } else { "changes" };
    format!(
        "{}-{}-{revision}-{checksum:08x}-{index}-{digest:08x}-{history_id:x}.{extension}",
        number(file),
        time(file).format(TIME_FORMAT)
    )
}

pub(super) fn of_object(object: &Object) -> String {
    match object {
        Object::Data(file) => of_file(file),
        Object::Marker(file) => of_file(file) + MARKER,
    }
}

/// Parses the name of a backup or a marker. Returns `None` for any other name.
pub fn parse_object(name: &str) -> Option<Object> {
    let (stem, extension) = name.trim_end_matches(MARKER).rsplit_once('.')?;
    let [number, time, revision, checksum, index, digest, history_id] =
        Vec::from_iter(stem.split('-')).try_into().ok()?;
    let time = NaiveDateTime::parse_from_str(time, TIME_FORMAT).ok()?;
    let file = BackupFile {
        number: number.parse().ok()?,
        time_ms: time.and_utc().timestamp_millis(),
        position: Position {
            index: index.parse().ok()?,
            digest: u32::from_str_radix(digest, 16).ok()?,
            revision: revision.parse().ok()?,
            checksum: u32::from_str_radix(checksum, 16).ok()?,
            history_id: u64::from_str_radix(history_id, 16).ok()?,
        },
        contents: match extension {
            "db" => Contents::Snapshot,
            _ => Contents::Changes,
        },
    };
    [Object::Data(file), Object::Marker(file)]
        .into_iter()
        .find(|it| of_object(it) == name)
}

/// The folder of a series, with a trailing slash.
pub(super) fn of_series(series: SeriesId) -> String {
    format!("{:016x}/", series.random)
}

fn parse_series(name: &str) -> Option<SeriesId> {
    let random = u64::from_str_radix(name.split('-').next()?, 16).ok()?;
    Some(SeriesId { random })
}

/// Groups the paths and sizes of a listing by folder. The listing may start at any level, so the upper folder names may
/// be missing.
pub(super) fn folders(listing: &[(String, u64)]) -> Vec<Folder> {
    let mut folders = BTreeMap::<_, (Vec<Object>, u64)>::new();
    for (path, size) in listing {
        let (folder, name) = path.split_at(path.rfind('/').map_or(0, |at| at + 1));
        if let Some(object) = parse_object(name) {
            let (objects, bytes) = folders.entry(folder).or_default();
            objects.push(object);
            *bytes = bytes.saturating_add(*size);
        }
    }
    let folder = |(path, (objects, bytes)): (&str, _)| {
        let mut names = path.split_terminator('/').rev();
        let series = names.next().and_then(parse_series);
        Folder {
            path: path.into(),
            series,
            member: names.next().unwrap_or_default().into(),
            cluster: names.collect::<Vec<_>>().join("/"),
            objects,
            bytes,
        }
    };
    folders.into_iter().map(folder).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGES: &str = "0000000002-19700101T000001.000Z-6-0000000b-9-0000000c-d.changes";

    #[test]
    fn only_exact_names_are_backups() {
        for name in [CHANGES, &format!("{CHANGES}.verified")] {
            assert_eq!(of_object(&parse_object(name).unwrap()), name);
            for other in [
                format!("{name}#1"),
                format!("0{name}"),
                format!("{name}.verified.verified"),
                name.replace("Z-", "Z-keep-"),
            ] {
                assert_eq!(parse_object(&other), None, "{other}");
            }
        }
    }

    #[test]
    fn a_series_is_recognized_at_every_level() {
        for (above, cluster, member) in [("", "", ""), ("m/", "", "m"), ("c/m/", "c", "m")] {
            for series in ["00000000000000ff", "00000000000000ff-after-5-0000000a"] {
                let [folder] = &folders(&[(format!("{above}{series}/{CHANGES}"), 0)])[..] else {
                    panic!("not one folder");
                };
                assert_eq!((&*folder.cluster, &*folder.member), (cluster, member));
                assert_eq!(folder.series, Some(SeriesId { random: 255 }));
            }
        }
    }
}
