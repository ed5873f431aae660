//! The names of backups and of their folders.
//!
//! ```text
//! CLUSTER/MEMBER/SERIES/NUMBER-TIME-REVISION-CHECKSUM-INDEX-DIGEST-HISTORY.db    a snapshot
//! CLUSTER/MEMBER/SERIES/NUMBER-…-HISTORY.changes                                 the revisions since the file before it
//! CLUSTER/MEMBER/SERIES/NUMBER-…-HISTORY.db.verified                             the marker of a snapshot
//! CLUSTER/MEMBER/TIME-REVISION-CHECKSUM.db                                       a legacy file
//! ```
//!
//! `SERIES` is a random number, with `-after-REVISION-CHECKSUM` if the series follows legacy files.

use std::collections::BTreeMap;

use chrono::{DateTime, NaiveDateTime, Utc};
use metastore_core::backup::{BackupFile, Folder, Object, Position, SeriesId};
use metastore_core::etcd_snapshot::Contents;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
const MARKER: &str = ".verified";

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
    let middle = format!(
        "{}-{revision}-{checksum:08x}",
        time(file).format(TIME_FORMAT)
    );
    match file.is_legacy() {
        true => format!("{middle}.{extension}"),
        false => format!(
            "{}-{middle}-{index}-{digest:08x}-{history_id:x}.{extension}",
            number(file)
        ),
    }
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
        match stem.split('-').collect::<Vec<_>>()[..] {
            [time, revision, checksum] => ["0", time, revision, checksum, "0", "0", "0"],
            ref parts => parts.try_into().ok()?,
        };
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
    match series.after_legacy {
        None => format!("{:016x}/", series.random),
        Some(it) => format!(
            "{:016x}-after-{}-{:08x}/",
            series.random, it.revision, it.checksum
        ),
    }
}

fn parse_series(name: &str) -> Option<SeriesId> {
    let (random, after_legacy) = match name.split('-').collect::<Vec<_>>()[..] {
        [random] => (random, None),
        [random, "after", revision, checksum] => {
            let position = Position {
                revision: revision.parse().ok()?,
                checksum: u32::from_str_radix(checksum, 16).ok()?,
                ..Position::default()
            };
            (random, Some(position))
        }
        _ => return None,
    };
    Some(SeriesId {
        random: u64::from_str_radix(random, 16).ok()?,
        after_legacy,
    })
}

/// Groups the paths of a listing by folder. The listing may start at any level, so the upper folder names may be
/// missing.
pub(super) fn folders(paths: &[String]) -> Vec<Folder> {
    let mut folders = BTreeMap::<_, Vec<Object>>::new();
    for path in paths {
        let (folder, name) = path.split_at(path.rfind('/').map_or(0, |at| at + 1));
        if let Some(object) = parse_object(name) {
            let key = (folder, !object.file().is_legacy());
            folders.entry(key).or_default().push(object);
        }
    }
    let folder = |((path, is_series), objects): ((&str, bool), _)| {
        let mut names = path.split_terminator('/').rev();
        let series = is_series.then(|| parse_series(names.next()?)).flatten();
        Folder {
            path: path.into(),
            series,
            member: names.next().unwrap_or_default().into(),
            cluster: names.collect::<Vec<_>>().join("/"),
            objects,
        }
    };
    folders.into_iter().map(folder).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEGACY: &str = "19700101T000001.000Z-5-0000000a.db";
    const CHANGES: &str = "0000000002-19700101T000001.000Z-6-0000000b-9-0000000c-d.changes";

    #[test]
    fn only_exact_names_are_backups() {
        for name in [LEGACY, CHANGES, &format!("{CHANGES}.verified")] {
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
    fn a_series_and_the_legacy_files_above_it_are_of_one_member_at_every_level() {
        let series = "00000000000000ff-after-5-0000000a/";
        for above in ["", "m/", "c/m/", "prefix/c/m/"] {
            let paths = [
                format!("{above}{LEGACY}"),
                format!("{above}{series}{CHANGES}"),
            ];
            let [old, new] = &folders(&paths)[..] else {
                panic!("not two folders");
            };
            assert_eq!((&old.cluster, &old.member), (&new.cluster, &new.member));
            assert_eq!(new.series.map(of_series).as_deref(), Some(series));
            assert_eq!(old.series, None);
        }
    }
}
