use metastore_core::mvcc::{Changes, Store};
use metastore_core::state::concurrency;
use metastore_proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantResponse, PutRequest};

use super::super::revision_history::tests::shown_by;
use super::*;

fn moment(ordinal: u64) -> Moment {
    Moment {
        ordinal,
        time: Duration::from_secs(ordinal),
    }
}

fn claim(lease: i64, revision: i64) -> LockKey {
    LockKey {
        prefix: concurrency::prefix(b"c/n"),
        key: concurrency::key(b"c/n", lease),
        lease,
        revision,
    }
}

/// Granted at once for ten seconds.
fn granted(id: i64, at: u64) -> Record {
    let ttl_seconds = 10;
    let answer = LeaseGrantResponse::default();
    Record {
        client: 1,
        op: Op::Grant { id, ttl_seconds },
        begun: moment(at),
        ended: Some((
            moment(at),
            Ending::Wrote(CommandResponse::LeaseGranted(answer)),
        )),
    }
}

fn ownership(lease: i64, revision: i64, since: u64, until: Option<u64>) -> Ownership {
    Ownership {
        client: lease.unsigned_abs(),
        claim: claim(lease, revision),
        since: moment(since),
        until: until.map(Duration::from_secs),
    }
}

/// What a store publishes after these puts.
fn revision_history(puts: &[(&[u8], &[u8])]) -> RevisionHistory {
    let mut store = Store::new();
    for (key, value) in puts {
        let request = PutRequest {
            key: key.to_vec(),
            value: value.to_vec(),
            ..PutRequest::default()
        };
        let put = store.put(&request, &mut Changes::new());
        put.expect("a fair put");
    }
    let mut revision_history = RevisionHistory::default();
    let shown = shown_by(&store, 1, 1);
    let learnt = revision_history.learn(1, &shown, Duration::ZERO);
    learnt.expect("an honest store");
    revision_history
}

fn verdict(ownerships: &[Ownership]) -> Result<u64, &'static str> {
    let history = [granted(1, 1), granted(2, 2), granted(3, 8)];
    check(&history, &RevisionHistory::default(), &[], ownerships, 0)
        .map_err(|failure| failure.checker)
}

#[test]
fn a_lock_changes_hands_after_a_release_or_an_expiry() {
    let given_up = [ownership(1, 5, 3, Some(6)), ownership(2, 6, 6, Some(7))];
    assert_eq!(verdict(&given_up), Ok(1));
    let over = [ownership(1, 5, 3, None), ownership(3, 6, 11, Some(12))];
    assert_eq!(verdict(&over), Ok(1));
}

#[test]
fn two_owners_at_once_are_noticed() {
    let both = [ownership(1, 5, 3, Some(6)), ownership(2, 6, 5, Some(7))];
    assert_eq!(verdict(&both), Err("locks"));
    let early = [ownership(1, 5, 3, None), ownership(2, 6, 9, Some(10))];
    assert_eq!(verdict(&early), Err("locks"));
}

#[test]
fn a_later_key_owns_the_lock_later() {
    let jumped = [ownership(1, 7, 3, Some(4)), ownership(2, 6, 5, Some(7))];
    assert_eq!(verdict(&jumped), Err("locks"));
}

#[test]
fn a_position_follows_from_its_revision() {
    let revision_history = revision_history(&[(b"c/n/1", b""), (b"c/n/2", b"")]);
    let verdict = |lease, revision, at, position| {
        let report = PositionReport {
            client: 1,
            claim: claim(lease, revision),
            at,
            position,
        };
        check(&[], &revision_history, &[report], &[], 0).map_err(|failure| failure.checker)
    };
    let behind = QueuePosition::WaitingFor(b"c/n/1".to_vec());
    assert_eq!(verdict(1, 2, 3, QueuePosition::Owner), Ok(0));
    assert_eq!(verdict(2, 3, 3, behind.clone()), Ok(0));
    assert_eq!(verdict(2, 3, 3, QueuePosition::Owner), Err("locks"));
    assert_eq!(verdict(1, 2, 3, QueuePosition::Lost), Err("locks"));
    assert_eq!(verdict(2, 3, 2, QueuePosition::Lost), Err("locks"));
}

#[test]
fn a_decreasing_fencing_token_is_noticed() {
    let marked = |marks: [&[u8]; 2]| {
        let revision_history = revision_history(&marks.map(|mark| (&b"c/mark/n"[..], mark)));
        check(&[], &revision_history, &[], &[], 0).map_err(|failure| failure.checker)
    };
    assert_eq!(marked([b"4 a", b"9 b"]), Ok(0));
    assert_eq!(marked([b"9 b", b"4 a"]), Err("locks"));
}

/// Revision 2 creates the key of lease 1, and revision 3 deletes it at five seconds.
fn deleted_at_five() -> RevisionHistory {
    let (mut store, mut revision_history) = (Store::new(), RevisionHistory::default());
    let key = claim(1, 2).key;
    let put = PutRequest {
        key: key.clone(),
        ..PutRequest::default()
    };
    store.put(&put, &mut Changes::new()).expect("a valid put");
    let learnt = revision_history.learn(1, &shown_by(&store, 1, 1), Duration::ZERO);
    learnt.expect("an honest store");
    let delete = DeleteRangeRequest {
        key,
        ..DeleteRangeRequest::default()
    };
    let _ = store.delete_range(&delete, &mut Changes::new());
    let learnt = revision_history.learn(3, &shown_by(&store, 2, 1), Duration::from_secs(5));
    learnt.expect("an honest store");
    revision_history
}

#[test]
fn the_deletion_of_an_owners_key_is_noticed() {
    let verdict = |until| {
        let owner = [ownership(1, 2, 3, Some(until))];
        check(&[granted(1, 1)], &deleted_at_five(), &[], &owner, 0).map_err(|it| it.checker)
    };
    assert_eq!(verdict(5), Ok(0));
    assert_eq!(verdict(6), Err("locks"));
}

#[test]
fn an_abandoned_key_that_stays_is_noticed() {
    assert_eq!(check_deleted(&deleted_at_five(), &claim(1, 2)), Ok(()));
    let stays = revision_history(&[(b"c/n/1", b"")]);
    assert!(check_deleted(&stays, &claim(1, 2)).is_err());
}
