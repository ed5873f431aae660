//! Recognizes what a directory holds: the data of this release, of another release, of another program, or of a wiped member.
//!
//! etcd's runbooks delete, copy and replace the folder `member`, so it holds all that makes a member, including the files
//! `identity` and `version`.

use std::io;
use std::path::Path;

use super::{DataDirError, LAYOUT_VERSION, MEMBER_DIR, SNAP_DIR, WAL_DIR, etcd, exists, failed};
use crate::files::{Files, read_whole, write_atomically};

/// The name of the file with the [`MemberIdentity`](super::MemberIdentity).
pub const IDENTITY: &str = "identity";
/// The name of the file with the [`LAYOUT_VERSION`].
pub const VERSION: &str = "version";

/// See [`is_wiped`].
const WIPED: &str = "member/wiped";

/// Whether the folders in `member` are gone. They are created before any identity, and with a separate WAL too.
pub(super) fn lacks_folders(files: &impl Files, root: &Path) -> Result<bool, DataDirError> {
    Ok(!exists(files, &root.join(SNAP_DIR))? && !exists(files, &root.join(WAL_DIR))?)
}

/// Whether the member's data were deleted, so that an identity which is left must not be used.
///
/// The fact is recorded inside `member`, and the identity stays until there is a new one. So nothing is lost if the folders
/// were only moved away or not mounted, and come back.
pub(super) fn is_wiped(files: &impl Files, root: &Path) -> Result<bool, DataDirError> {
    let has_data = || {
        files
            .list(&root.join(SNAP_DIR))
            .is_ok_and(|it| !it.is_empty())
    };
    Ok(lacks_folders(files, root)? || exists(files, &root.join(WIPED))? && !has_data())
}

/// Durably records or forgets that fact. Call it before the folders are created again.
pub(super) fn note_wipe(files: &impl Files, root: &Path) -> Result<(), DataDirError> {
    let path = root.join(WIPED);
    if !is_wiped(files, root)? || !exists(files, &root.join(MEMBER_DIR).join(IDENTITY))? {
        return remove(files, &path);
    }
    tracing::warn!(data_dir = %root.display(),
        "the folders `member/snap` and `member/wal` are gone, so this member starts as one that has lost its disk; if you still \
         have them, stop the member, delete the new ones, and put the old ones in their place");
    write_atomically(files, &path, b"").map_err(|error| failed("write", &path, error))
}

/// Durably sets the identity of a wiped member aside, if there is one, to make room for the next.
pub(super) fn forget_wiped(files: &impl Files, root: &Path) -> Result<(), DataDirError> {
    let path = root.join(WIPED);
    if exists(files, &path)? {
        set_aside(files, &root.join(MEMBER_DIR).join(IDENTITY))?;
    }
    remove(files, &path)
}

/// Durably renames an identity whose data are gone, if there is one. The operator may still have them.
pub(super) fn set_aside(files: &impl Files, identity: &Path) -> Result<(), DataDirError> {
    let text = match read_whole(files, identity) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        text => text.map_err(|error| failed("read", identity, error))?,
    };
    let former = identity.with_extension(format!("former-{:08x}", crc32c::crc32c(&text)));
    files
        .rename(identity, &former)
        .map_err(|error| failed("move", identity, error))?;
    tracing::warn!(file = %former.display(),
        "the data of the former member were deleted or replaced, so its identity was set aside; rename the file to `identity` \
         only if you put those data back");
    sync_dir(files, identity.parent().expect("it was joined to one"))
}

/// Whether `path` is a folder `member` or a copy of one, and not a data directory.
pub(super) fn is_member_folder(files: &impl Files, path: &Path) -> Result<bool, DataDirError> {
    Ok(exists(files, &path.join("snap"))?
        && exists(files, &path.join(IDENTITY))?
        && !exists(files, &path.join(MEMBER_DIR))?)
}

/// Checks that this program created the directory, and changes nothing.
pub(super) fn check_owner(files: &impl Files, root: &Path) -> Result<(), DataDirError> {
    let path = root.to_owned();
    match files.metadata(root) {
        Ok(found) if !found.is_dir => return Err(DataDirError::NotADirectory { path }),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed("look at", root, error)),
    }
    if has_version(files, root)? {
        return Ok(());
    }
    if exists(files, &root.join(etcd::DATABASE))? && !etcd::has_marker(root) {
        return Err(DataDirError::OfEtcd { path });
    }
    // `rm -r member/*` leaves an empty folder, and so does a volume that is mounted there.
    let member = root.join(MEMBER_DIR);
    match exists(files, &member.join(IDENTITY))? || !lacks_folders(files, root)? {
        true => Err(DataDirError::Foreign {
            path,
            version: member.join(VERSION),
        }),
        false => Ok(()),
    }
}

/// Whether `member/version` exists. It fails if the directory has the layout of another release, and changes nothing.
pub(super) fn has_version(files: &impl Files, root: &Path) -> Result<bool, DataDirError> {
    if check_version(files, root, &root.join(MEMBER_DIR).join(VERSION))? {
        return Ok(true);
    }
    // Releases before 0.4 may have the file above `member`, and `root` may itself be a copy of that folder.
    check_version(files, root, &root.join(VERSION)).map(|_| false)
}

/// Whether `file` exists. It fails if that has another version than this release's.
fn check_version(files: &impl Files, root: &Path, file: &Path) -> Result<bool, DataDirError> {
    let text = match read_whole(files, file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        text => text.map_err(|error| failed("read", file, error))?,
    };
    let found = String::from_utf8_lossy(&text[..text.len().min(32)]);
    let (path, found) = (root.to_owned(), found.trim_end().to_owned());
    match found.parse() {
        Ok(LAYOUT_VERSION) => Ok(true),
        Ok(1 | 2) => Err(DataDirError::OldRelease { path }),
        _ => Err(DataDirError::OtherVersion { path, found }),
    }
}

fn remove(files: &impl Files, path: &Path) -> Result<(), DataDirError> {
    if !exists(files, path)? {
        return Ok(());
    }
    files
        .remove(path)
        .map_err(|error| failed("remove", path, error))?;
    sync_dir(files, path.parent().expect("it was joined to one"))
}

pub(super) fn sync_dir(files: &impl Files, dir: &Path) -> Result<(), DataDirError> {
    files
        .sync_dir(dir)
        .map_err(|error| failed("fsync", dir, error))
}
