//! Interrupts a conversion before each of its steps.

use std::cell::Cell;
use std::io::Write;

use metastore_core::conversion::Prepared;

use super::*;

thread_local!(static STEPS_LEFT: Cell<u32> = const { Cell::new(u32::MAX) });

pub(super) fn count_step() -> io::Result<()> {
    STEPS_LEFT.set(
        STEPS_LEFT
            .get()
            .checked_sub(1)
            .ok_or(ErrorKind::Interrupted)?,
    );
    Ok(())
}

const FILES: [&str; 4] = [
    DATABASE,
    "member/snap/1-2.snap",
    "member/wal/0-0.wal",
    "member/wal/1-7.wal",
];

fn convert(root: &Path) -> io::Result<PathBuf> {
    let dir = EtcdDir::open(root, None)?.expect("it is not converted yet");
    if dir.prepared().is_none() {
        dir.begin()?.write_all(b"state")?;
        let prepared = Some(Prepared {
            cluster_id: 9,
            ..Prepared::default()
        });
        dir.prepare(&Offer {
            member_id: 3,
            prepared,
            ..Offer::default()
        })?;
    }
    if !dir.is_committed() {
        dir.commit()?;
    }
    dir.finish("m1")
}

#[test]
fn after_any_step_etcd_has_all_its_files_or_cannot_start_and_the_conversion_completes() {
    let is_intact = |root: &Path| {
        FILES
            .iter()
            .all(|it| fs::read(root.join(it)).is_ok_and(|bytes| bytes == it.as_bytes()))
    };
    for steps in 0.. {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        DataDir::open(root)
            .unwrap()
            .claim(MemberIdentity::new(1, 1, "former".into()))
            .unwrap();
        FILES
            .iter()
            .for_each(|it| fs::write(root.join(it), it).unwrap());
        STEPS_LEFT.set(steps);
        let first = convert(root);
        assert!(has_marker(root) || is_intact(root), "after {steps} steps");
        STEPS_LEFT.set(u32::MAX);
        let is_last = first.is_ok();
        assert!(is_intact(&first.or_else(|_| convert(root)).unwrap()));
        assert!(has_marker(root) && EtcdDir::open(root, None).unwrap().is_none());
        let data = DataDir::open(root).unwrap();
        assert_eq!(
            data.identity().map(|it| (it.cluster_id, it.member_id)),
            Some((9, 3))
        );
        assert_eq!(
            fs::read(Checkpoints::at(data.files(), &data.snap_dir()).path(RESTORED_INDEX)).unwrap(),
            b"state"
        );
        if is_last {
            return assert!(steps > 15);
        }
    }
}

#[test]
fn a_restore_beside_the_wal_of_earlier_data_is_told_to_use_an_empty_wal_dir() {
    let [root, wal] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    fs::create_dir_all(root.path().join(SNAP_DIR)).unwrap();
    fs::write(root.path().join(DATABASE), "bolt").unwrap();
    fs::write(wal.path().join("0000000000000001.wal"), "ours").unwrap();
    let error = EtcdDir::open(root.path(), Some(wal.path())).err().unwrap();
    assert!(error.to_string().contains("an empty --wal-dir"), "{error}");
}
