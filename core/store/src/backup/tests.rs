//! What the simulator's forked histories do not reach: several members, and two writers at once.

use std::time::Duration;

use metastore_proto::etcdserverpb::{AuthUserGrantRoleRequest, PutRequest};

use super::*;
use crate::api::auth::{AuthChange, AuthRequest, Caller, UserPassword};
use crate::api::command::{Command, Request};
use crate::etcd_snapshot::{Export, FileChain, LeaseTime};
use crate::state::State;

const NOW: Clocks = Clocks {
    wall_ms: 0,
    monotonic_ms: 0,
};

/// `files` are "SECOND REVISION db" or "SECOND REVISION changes".
fn folder(member: &str, series: u64, history_id: u64, files: &str) -> Folder {
    let objects = files.split(", ").zip(1..).flat_map(|(text, number)| {
        let parts: Vec<_> = text.split(' ').collect();
        let revision: i64 = parts[1].parse().unwrap();
        let file = BackupFile {
            number,
            time_ms: parts[0].parse::<i64>().unwrap() * 1000,
            position: Position {
                index: revision.unsigned_abs(),
                revision,
                history_id,
                ..Position::default()
            },
            contents: match parts[2] {
                "db" => Contents::Snapshot,
                _ => Contents::Changes,
            },
        };
        [Object::Data(file), Object::Marker(file)]
    });
    Folder {
        path: format!("{member}/{series}"),
        cluster: "c".into(),
        member: member.into(),
        series: Some(SeriesId { random: series }),
        objects: objects.collect(),
        bytes: 0,
    }
}

fn revisions(folders: &[Folder], point: RecoveryPoint) -> Result<Vec<i64>, SelectError> {
    let catalog = Catalog::new(folders);
    let files = catalog.select(point, None)?.files;
    Ok(files.iter().map(|it| it.position.revision).collect())
}

/// The present is second 1000.
fn at_second(second: i64) -> RecoveryPoint {
    RecoveryPoint::Time {
        time_ms: second * 1000,
        now_ms: 1_000_000,
    }
}

#[test]
fn a_restore_takes_one_snapshot_and_the_changes_of_the_same_member() {
    let files = "0 5 changes, 1 10 db, 2 20 changes, 3 30 changes, 5 50 db, 6 60 changes";
    let all = [
        folder("a", 1, 0, files),
        folder("b", 2, 0, "7 70 changes, 8 80 db"),
    ];
    for (point, expected) in [
        (RecoveryPoint::Revision(3), &[10][..]),
        (RecoveryPoint::Revision(10), &[10]),
        (RecoveryPoint::Revision(20), &[10, 20]),
        (RecoveryPoint::Revision(21), &[10, 20, 30]),
        (RecoveryPoint::Revision(40), &[50]),
        (RecoveryPoint::Revision(65), &[80]),
        (at_second(2), &[10, 20]),
        (at_second(7), &[50, 60]),
        (at_second(9), &[80]),
        (RecoveryPoint::Newest, &[80]),
    ] {
        assert_eq!(revisions(&all, point).unwrap(), expected, "{point:?}");
    }
    for point in [RecoveryPoint::Revision(81), at_second(0)] {
        assert_eq!(revisions(&all, point), Err(SelectError::NotReached));
    }
}

#[test]
fn a_restore_asks_unless_the_series_are_of_one_history() {
    let first = || folder("a", 1, 7, "1 10 db");
    let other_cluster = Folder {
        cluster: "d".into(),
        ..folder("b", 2, 7, "2 20 db")
    };
    let mut other_state = folder("b", 2, 7, "2 10 db");
    for object in &mut other_state.objects {
        let (Object::Data(file) | Object::Marker(file)) = object;
        file.position.digest = 1;
    }
    for (folders, is_one) in [
        (vec![first(), folder("b", 2, 7, "2 20 db")], true),
        (vec![first(), folder("a", 2, 7, "2 20 db")], false),
        (vec![first(), folder("b", 2, 8, "2 20 db")], false),
        (vec![first(), folder("b", 2, 0, "2 20 db")], false),
        (vec![first(), other_cluster], false),
        (vec![first(), other_state], false),
    ] {
        let expected = (!is_one).then_some(SelectError::SeveralHistories);
        assert_eq!(
            revisions(&folders, RecoveryPoint::Newest).err(),
            expected,
            "{folders:?}"
        );
        let catalog = Catalog::new(&folders);
        for series in catalog.series() {
            let named = catalog.select(RecoveryPoint::Newest, Some(&series.name));
            assert_eq!(named.unwrap().newest(), series.newest());
        }
    }
}

#[test]
fn a_time_is_answered_only_where_the_clocks_agree_with_the_order() {
    let one = |files| vec![folder("a", 1, 7, files)];
    let future = one("10 1 db, 20 2 db, 9000 3 db, 40 4 db, 50 5 db");
    let ahead = one("10 1 db, 500 2 db, 30 3 db, 600 4 db");
    let behind = one("100 1 db, 200 2 db, 3 3 db, 400 4 db");
    let members = |files| {
        [
            one("100 1 db, 200 2 db, 300 4 db"),
            vec![folder("b", 2, 7, files)],
        ]
        .concat()
    };
    let (skewed, wrong) = (members("198 3 db"), members("50 3 db"));
    for (folders, second, expected) in [
        (&future, 15, Some(1)),
        (&future, 35, None),
        (&future, 45, Some(4)),
        (&future, 1000, Some(5)),
        (&ahead, 25, None),
        (&ahead, 700, Some(4)),
        (&behind, 150, None),
        (&behind, 250, None),
        (&behind, 450, Some(4)),
        (&skewed, 199, Some(3)),
        (&wrong, 150, None),
        (&wrong, 350, Some(4)),
    ] {
        let found = match revisions(folders, at_second(second)) {
            Err(SelectError::WrongClock { .. }) => None,
            other => Some(other.unwrap()[0]),
        };
        assert_eq!(found, expected, "{second} in {folders:?}");
    }
}

fn put(value: &str) -> Request {
    Request::Put(PutRequest {
        key: b"k".to_vec(),
        value: value.into(),
        ..PutRequest::default()
    })
}

fn state_after(requests: &[Request]) -> StateView {
    let mut state = State::new();
    for (request, index) in requests.iter().zip(0..) {
        let command = Command::new(request.clone(), Caller::Server);
        state.apply(index, &command).unwrap();
    }
    let mut view = state.view();
    view.cluster.history_id = 7;
    view
}

fn writer(bookmark: Option<Bookmark>, objects: &[Object]) -> Writer {
    let policy = Policy {
        interval: Duration::from_secs(60),
        writes_changes: true,
        retention: 1,
    };
    let mut writer = Writer::new(policy, bookmark);
    writer.observe(objects, NOW);
    writer
}

fn plan(writer: &mut Writer, state: &StateView) -> Step {
    let member = MemberState {
        state,
        earlier_views: &[],
    };
    writer.plan(member, NOW)
}

fn write(writer: &mut Writer, state: &StateView, objects: &mut Vec<Object>) -> Bookmark {
    let Step::Write(plan) = plan(writer, state) else {
        panic!("nothing is written");
    };
    objects.extend([Object::Data(plan.file), Object::Marker(plan.file)]);
    writer.confirm(plan.file, NOW, NOW);
    plan.bookmark
}

/// The bookmark and the folder after one snapshot.
fn backed_up(state: &StateView) -> (Option<Bookmark>, Vec<Object>) {
    let (mut writer, mut objects) = (writer(None, &[]), Vec::new());
    writer.begin_series(1);
    (Some(write(&mut writer, state, &mut objects)), objects)
}

#[test]
fn two_copies_that_write_at_once_both_leave_the_series() {
    let (bookmark, mut objects) = backed_up(&state_after(&[put("a")]));
    let mut copies = ["b", "c"].map(|it| {
        (
            writer(bookmark, &objects),
            state_after(&[put("a"), put(it)]),
        )
    });
    for (writer, state) in &mut copies {
        write(writer, state, &mut objects);
    }
    for (writer, _) in &mut copies {
        writer.observe(&objects, NOW);
        assert_eq!((writer.series(), writer.take_expired()), (None, Vec::new()));
    }
    let folder = Folder {
        objects,
        ..Folder::default()
    };
    assert_eq!(revisions(&[folder], RecoveryPoint::Newest), Ok(vec![2]));
}

#[test]
fn a_bookmark_that_has_outlived_its_data_is_not_believed() {
    let (bookmark, objects) = backed_up(&state_after(&[put("a"), put("b")]));
    let step = |state: &StateView| plan(&mut writer(bookmark, &objects), state);
    for values in [&["a"][..], &["x", "b"], &["a", "x", "c"]] {
        let state = state_after(&values.iter().map(|it| put(it)).collect::<Vec<_>>());
        assert!(
            matches!(step(&state), Step::BeginSeries(NewSeries::OtherHistory)),
            "{values:?}"
        );
    }
    let later = state_after(&[put("a"), put("b"), put("c")]);
    assert!(matches!(step(&later), Step::Write(plan) if !plan.file.is_snapshot()));
}

#[test]
fn a_cut_within_a_file_that_enables_auth_keeps_auth_enabled() {
    let auth = |change| {
        Request::Auth(AuthRequest {
            change: Some(change),
        })
    };
    let first = state_after(&[put("a")]);
    let second = state_after(&[
        put("a"),
        auth(AuthChange::UserAdd(UserPassword {
            name: "root".into(),
            hash: None,
        })),
        auth(AuthChange::RoleAdd("root".into())),
        auth(AuthChange::UserGrantRole(AuthUserGrantRoleRequest {
            user: "root".into(),
            role: "root".into(),
        })),
        auth(AuthChange::SetEnabled(true)),
        put("b"),
        put("c"),
    ]);
    let records = [second.kv.records(3), second.kv.records(4)].concat();
    let mut chain = FileChain::new(Some(3), true);
    for export in [
        Export::snapshot(&first, LeaseTime::Full),
        Export::changes(&second, &records),
    ] {
        let mut bytes = Vec::new();
        export.write(&mut bytes).unwrap();
        chain.read(&bytes, |_| Ok(())).unwrap();
    }
    assert_eq!(chain.auth_taken_at(), Some(4));
    assert!(chain.into_metadata().unwrap().auth.is_enabled());
}
