//! Finds the files `identity` and `version`, and moves them into the folder `member`.
//!
//! etcd's runbooks delete, copy and replace that folder, so it has to hold all that makes a member. Release 0.2.0 expects
//! both files above it, so a member keeps them there until its cluster can no longer be rolled back. The one fact that
//! decides where they are is whether `member/version` exists.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::{
    DataDirError, LAYOUT_VERSION, MEMBER_DIR, SNAP_DIR, WAL_DIR, etcd, exists, failed, make_dir,
};
use crate::files::{Files, read_whole, write_atomically};

/// The name of the file with the [`MemberIdentity`](super::MemberIdentity).
pub const IDENTITY: &str = "identity";
/// The name of the file with the [`LAYOUT_VERSION`].
pub const VERSION: &str = "version";

/// See [`is_wiped`].
const WIPED: &str = "member/wiped";

/// The folder that has both files.
pub(super) fn home(files: &impl Files, root: &Path) -> Result<PathBuf, DataDirError> {
    let member = root.join(MEMBER_DIR);
    Ok(match exists(files, &member.join(VERSION))? {
        true => member,
        false => root.to_owned(),
    })
}

/// Durably moves both files into `member`, in a data directory that this process has locked. It may be interrupted
/// anywhere, and repeated.
///
/// Call it only after the WAL has been opened, which proves that it belongs to this identity, or before there is one.
pub fn move_into_member(files: &impl Files, root: &Path) -> Result<(), DataDirError> {
    // Two threads of a server may learn of the new cluster version at once.
    static MOVING: Mutex<()> = Mutex::new(());
    let _moving = MOVING.lock();
    let (member, home) = (root.join(MEMBER_DIR), home(files, root)?);
    forget_wiped(files, root, &home)?;
    if home != member {
        for name in [IDENTITY, VERSION] {
            let (from, to) = (root.join(name), member.join(name));
            match read_whole(files, &from) {
                // An interrupted move may have left the identity of a former owner.
                Err(error) if name == IDENTITY && error.kind() == io::ErrorKind::NotFound => {
                    remove(files, &to)?
                }
                text => text
                    .and_then(|it| write_atomically(files, &to, &it))
                    .map_err(|error| failed("move", &from, error))?,
            }
        }
    }
    remove_outer(files, root)
}

/// Removes what a move, or the member whose folder was replaced, has left above `member`.
fn remove_outer(files: &impl Files, root: &Path) -> Result<(), DataDirError> {
    let (outer, member) = (root.join(IDENTITY), root.join(MEMBER_DIR));
    if !exists(files, &outer)? && !exists(files, &root.join(VERSION))? {
        return Ok(());
    }
    // An earlier process may have ended before the inner files were durable.
    sync_dir(files, &member)?;
    match read_whole(files, &outer).ok() == read_whole(files, &member.join(IDENTITY)).ok() {
        true => remove(files, &outer)?,
        false => set_aside(files, &outer)?,
    }
    remove(files, &root.join(VERSION))
}

/// Whether the folders in `member` are gone. They are created before any identity, and with a separate WAL too.
pub(super) fn lacks_folders(files: &impl Files, root: &Path) -> Result<bool, DataDirError> {
    Ok(!exists(files, &root.join(SNAP_DIR))? && !exists(files, &root.join(WAL_DIR))?)
}

/// Whether the member's data were deleted, so that an identity which is left must not be used.
///
/// The fact is recorded inside `member`, and the identity stays until there is a new one. So nothing is lost if the folder
/// was only moved away or not mounted, and comes back.
pub(super) fn is_wiped(files: &impl Files, root: &Path) -> Result<bool, DataDirError> {
    let has_data = || {
        files
            .list(&root.join(SNAP_DIR))
            .is_ok_and(|it| !it.is_empty())
    };
    Ok(lacks_folders(files, root)? || exists(files, &root.join(WIPED))? && !has_data())
}

/// Durably records or forgets that fact. Call it before the folders are created again.
pub(super) fn note_wipe(files: &impl Files, root: &Path, home: &Path) -> Result<(), DataDirError> {
    let path = root.join(WIPED);
    if !is_wiped(files, root)? || !exists(files, &home.join(IDENTITY))? {
        return remove(files, &path);
    }
    tracing::warn!(data_dir = %root.display(),
        "the folder `member` is gone or empty, so this member starts as one that has lost its disk; if you still have that \
         folder, stop the member, delete the new `member`, and put the old one in its place");
    make_dir(files, &root.join(MEMBER_DIR))?;
    write_atomically(files, &path, b"").map_err(|error| failed("write", &path, error))
}

/// Durably sets the identity of a wiped member aside, if there is one, to make room for the next.
pub(super) fn forget_wiped(
    files: &impl Files,
    root: &Path,
    home: &Path,
) -> Result<(), DataDirError> {
    let path = root.join(WIPED);
    if exists(files, &path)? {
        set_aside(files, &home.join(IDENTITY))?;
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
    let (version, member) = (home(files, root)?.join(VERSION), root.join(MEMBER_DIR));
    match read_whole(files, &version) {
        Ok(text) if text == format!("{LAYOUT_VERSION}\n").as_bytes() => Ok(()),
        Ok(text) => Err(DataDirError::OtherVersion {
            path,
            found: String::from_utf8_lossy(&text[..text.len().min(32)])
                .trim_end()
                .to_owned(),
        }),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(failed("read", &version, error))
        }
        Err(_) if exists(files, &root.join(etcd::DATABASE))? && !etcd::has_marker(root) => {
            Err(DataDirError::OfEtcd { path })
        }
        Err(_) if exists(files, &member.join(IDENTITY))? => Err(DataDirError::Foreign {
            path,
            version: member.join(VERSION),
        }),
        // `rm -r member/*` leaves an empty folder, and so does a volume that is mounted there.
        Err(_) if !lacks_folders(files, root)? => Err(DataDirError::Foreign { path, version }),
        Err(_) => Ok(()),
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
