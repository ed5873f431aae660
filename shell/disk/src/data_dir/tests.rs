use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use super::*;
use crate::files::faulty::FaultyFiles;

fn identity(member_id: u64, name: &str) -> MemberIdentity {
    MemberIdentity {
        cluster_id: 0xfeed_0000_0000_0001,
        member_id,
        name: name.to_owned(),
        log_id: 0x106,
        joined: None,
    }
}

/// The error for `root`. It must be one line that names the directory, and nothing there may change.
fn error_for(root: &Path) -> DataDirError {
    let before = names_below(root);
    let error = DataDir::open(root).unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains(root.to_str().unwrap()) && !text.contains('\n'),
        "{text}"
    );
    assert_eq!(names_below(root), before);
    error
}

fn names_below(path: &Path) -> Vec<PathBuf> {
    let mut names = vec![path.to_owned()];
    if let Ok(entries) = fs::read_dir(path) {
        let mut below: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        below.sort();
        names.extend(below.iter().flat_map(|path| names_below(path)));
    }
    names
}

#[test]
fn a_new_directory_is_private_and_has_its_folders() {
    let temp = TempDir::new().unwrap();
    let root = temp.path().join("a/m1.data");
    let dir = DataDir::open(&root).unwrap();
    assert_eq!(
        fs::metadata(&root).unwrap().permissions().mode() & 0o777,
        0o700
    );
    assert!(dir.wal_dir().is_dir() && dir.snap_dir().is_dir());
    assert_eq!(dir.identity(), None);
}

#[test]
fn a_second_opening_fails_until_the_first_is_dropped() {
    let temp = TempDir::new().unwrap();
    let first = DataDir::open(temp.path()).unwrap();
    assert!(matches!(
        error_for(temp.path()),
        DataDirError::Locked { .. }
    ));
    drop(first);
    assert!(DataDir::open(temp.path()).is_ok());
}

#[test]
fn a_directory_of_another_member_is_an_error_with_both_names() {
    let temp = TempDir::new().unwrap();
    let mut dir = DataDir::open(temp.path()).unwrap();
    dir.claim(identity(0xa1, "alpha")).unwrap();
    drop(dir);
    let dir = DataDir::open(temp.path()).unwrap();
    assert_eq!(dir.identity(), Some(&identity(0xa1, "alpha")));
    assert!(dir.expect(&identity(0xa1, "renamed")).is_ok());
    let text = dir.expect(&identity(0xb2, "beta")).unwrap_err().to_string();
    for part in [
        "\"alpha\" (a1)",
        "\"beta\" (b2)",
        "feed000000000001",
        temp.path().to_str().unwrap(),
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn the_identity_becomes_durable_after_the_names_of_all_directories_above() {
    let temp = TempDir::new().unwrap();
    let (root, log) = (temp.path().join("a/m1.data"), temp.path().join("b/m1.wal"));
    let files = Arc::new(FaultyFiles::default());
    let mut dir = DataDir::open_in(Arc::clone(&files), &root).unwrap();
    dir.set_wal_dir(&log).unwrap();
    let before = files.synced_dirs().len();
    dir.claim(identity(0xa1, "alpha")).unwrap();
    let synced = &files.synced_dirs()[before..];
    let at = |path: &Path| synced.iter().position(|it| it == path);
    let identity = at(&root.join(MEMBER_DIR)).expect("the identity is durable");
    for above in ["a", "b"] {
        let above = temp.path().join(above);
        assert!(at(&above).is_some_and(|it| it < identity), "{synced:?}");
    }
    assert!(
        at(temp.path()).is_some_and(|it| it < identity),
        "{synced:?}"
    );
}

#[test]
fn a_separate_wal_directory_is_locked_against_a_copy_of_the_data_directory() {
    let temp = TempDir::new().unwrap();
    let log = temp.path().join("log");
    let mut first = DataDir::open(&temp.path().join("first")).unwrap();
    first.set_wal_dir(&log).unwrap();
    assert_eq!(first.wal_dir(), log);
    let mut copy = DataDir::open(&temp.path().join("copy")).unwrap();
    let refused = copy.set_wal_dir(&log).unwrap_err();
    assert!(matches!(refused, DataDirError::WalLocked { .. }));
    let text = refused.to_string();
    assert!(
        text.contains(log.to_str().unwrap()) && text.contains("--wal-dir"),
        "{text}"
    );
    drop(first);
    copy.set_wal_dir(&log).unwrap();
    // The log may be in the data directory itself.
    let root = temp.path().join("second");
    let mut second = DataDir::open(&root).unwrap();
    second.set_wal_dir(&root).unwrap();
}

#[test]
fn the_data_of_etcd_is_recognised() {
    let temp = TempDir::new().unwrap();
    fs::create_dir_all(temp.path().join("member/snap")).unwrap();
    fs::write(temp.path().join("member/snap/db"), b"bolt").unwrap();
    assert!(matches!(
        error_for(temp.path()),
        DataDirError::OfEtcd { .. }
    ));
}

#[test]
fn a_directory_of_another_program_or_version_is_an_error() {
    let temp = TempDir::new().unwrap();
    let file = temp.path().join("file");
    fs::write(&file, b"").unwrap();
    assert!(matches!(
        error_for(&file),
        DataDirError::NotADirectory { .. }
    ));

    let foreign = temp.path().join("foreign");
    fs::create_dir_all(foreign.join("member")).unwrap();
    assert!(
        DataDir::inspect(&foreign).is_ok(),
        "etcd starts on that too"
    );
    fs::create_dir(foreign.join("member/wal")).unwrap();
    assert!(matches!(error_for(&foreign), DataDirError::Foreign { .. }));

    let newer = temp.path().join("newer");
    drop(DataDir::open(&newer).unwrap());
    fs::write(newer.join("member/version"), b"4\n").unwrap();
    assert!(matches!(error_for(&newer), DataDirError::OtherVersion { found, .. } if found == "4"));

    let damaged = temp.path().join("damaged");
    drop(DataDir::open(&damaged).unwrap());
    fs::write(damaged.join("member/identity"), b"{\"cluster_id\": 1").unwrap();
    assert!(matches!(
        error_for(&damaged),
        DataDirError::IdentityDamaged { .. }
    ));
}

#[test]
fn a_directory_of_a_release_before_0_4_is_refused_even_without_its_data() {
    for file in ["version", "member/version"] {
        let temp = TempDir::new().unwrap();
        fs::create_dir(temp.path().join(MEMBER_DIR)).unwrap();
        fs::write(temp.path().join(file), b"2\n").unwrap();
        assert!(matches!(
            error_for(temp.path()),
            DataDirError::OldRelease { .. }
        ));
    }
}

#[test]
fn missing_permission_names_the_nearest_path_that_exists() {
    let temp = TempDir::new().unwrap();
    fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o555)).unwrap();
    // The superuser may do everything, so the test makes the error itself.
    let error = failed(
        "create",
        &temp.path().join("x/y"),
        io::ErrorKind::PermissionDenied.into(),
    );
    let DataDirError::NotPermitted { path, mode, .. } = &error else {
        panic!("{error}")
    };
    assert_eq!((path.as_path(), *mode), (temp.path(), 0o555));
    let error = failed(
        "create",
        temp.path(),
        io::ErrorKind::ReadOnlyFilesystem.into(),
    );
    assert!(error.to_string().contains("read-only"));
}

/// Real files whose renames and fsyncs of directories fail from some point on, as if the process had died there.
struct Dying(std::sync::atomic::AtomicI32);

impl Dying {
    fn step(&self) -> io::Result<()> {
        let left = self.0.fetch_sub(1, std::sync::atomic::Ordering::Relaxed);
        (left > 0).then_some(()).ok_or(io::Error::other("killed"))
    }
}

impl Files for Dying {
    type File = File;

    fn open(&self, path: &Path, create: bool) -> io::Result<File> {
        RealFiles.open(path, create)
    }
    fn write_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        RealFiles.write_at(file, bytes, offset)
    }
    fn sync(&self, _: &File) -> io::Result<()> {
        self.step()
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step().and_then(|()| RealFiles.rename(from, to))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        RealFiles.remove(path)
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        self.step()
    }
}

#[test]
fn moving_files_aside_can_be_interrupted_anywhere_and_overwrites_nothing() {
    let (root, names) = (
        TempDir::new().unwrap(),
        [
            "member/wal/1.wal",
            "member/wal/peers",
            "member/wal/last-backup",
            "member/snap/1.values",
        ],
    );
    let (root, mut generations) = (root.path(), 0);
    for steps in 1.. {
        DataDir::open(root)
            .unwrap()
            .claim(identity(1, &steps.to_string()))
            .unwrap();
        names
            .iter()
            .for_each(|it| fs::write(root.join(it), steps.to_string()).unwrap());
        let moved = DataDir::open_in(Arc::new(Dying(steps.into())), root)
            .and_then(|mut it| it.move_aside());
        let mut data = DataDir::open(root).unwrap();
        assert!(data.identity().is_none() || names.iter().all(|it| root.join(it).exists()));
        data.move_aside().unwrap();
        assert!(names.iter().all(|it| !root.join(it).exists()));
        generations = steps;
        if moved.is_ok() {
            break;
        }
    }
    for number in (1..=generations).map(|it| it.to_string()) {
        let aside = root.join(format!("replaced-{number}"));
        assert_eq!(
            DataDir::inspect(&aside).unwrap().0,
            Some(identity(1, &number))
        );
        names
            .iter()
            .for_each(|it| assert_eq!(fs::read_to_string(aside.join(it)).unwrap(), number));
    }
}

#[test]
fn a_joining_id_lasts_until_it_is_used_and_is_not_shared_by_copies() {
    let root = TempDir::new().unwrap();
    let id = |name| {
        DataDir::open(root.path())
            .unwrap()
            .joining_id(name)
            .unwrap()
    };
    assert_eq!(id("a"), id("a"));
    assert_ne!(id("a"), id("b"));
    let used = id("a");
    DataDir::open(root.path())
        .unwrap()
        .claim(identity(used, "a"))
        .unwrap();
    assert_ne!(id("a"), used);
}
