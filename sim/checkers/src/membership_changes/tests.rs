//! Responses about the membership that the checker must reject.

use std::time::Duration;

use super::*;
use crate::history::Moment;
use crate::memberships::Configuration;
use crate::memberships::tests::{committed, configuration};

/// Committed at events 10, 20, 30 and so on: a learner is added, is promoted, and another member is removed.
fn memberships() -> Memberships {
    let steps = vec![
        configuration(0, &[&[1, 2]], &[1, 2]),
        configuration(5, &[&[1, 2]], &[1, 2, 3]),
        configuration(7, &[&[1, 2], &[1, 2, 3]], &[1, 2, 3]),
        configuration(8, &[&[1, 2, 3]], &[1, 2, 3]),
        configuration(12, &[&[1, 2, 3], &[1, 3]], &[1, 2, 3]),
        configuration(13, &[&[1, 3]], &[1, 3]),
    ];
    committed(steps).expect("these steps are allowed")
}

fn record(op: Op, begun: u64, ended: u64, ending: Ending) -> Record {
    let moment = |ordinal| Moment {
        ordinal,
        time: Duration::ZERO,
    };
    Record {
        client: 1,
        op,
        begun: moment(begun),
        ended: Some((moment(ended), ending)),
    }
}

fn list_of(configuration: &Configuration) -> Vec<MemberInfo> {
    let info = |id: &u64| MemberInfo {
        id: *id,
        name: String::new(),
        peer_urls: vec![format!("http://m{id}")],
        client_urls: Vec::new(),
        is_learner: !configuration.is_voter(*id),
    };
    configuration.members.keys().map(info).collect()
}

fn changed(change: MembershipChange, begun: u64, ended: u64, place: usize) -> Record {
    let memberships = memberships();
    let then = memberships
        .committed()
        .nth(place)
        .expect("there are so many");
    let list = list_of(&then.configuration);
    record(
        Op::Change(change),
        begun,
        ended,
        Ending::Changed(list.into()),
    )
}

fn add() -> MembershipChange {
    MembershipChange::Add {
        id: 3,
        peer_urls: vec!["http://m3".into()],
        learner: true,
    }
}

/// A history in which clients requested all changes.
fn honest() -> Vec<Record> {
    vec![
        changed(add(), 15, 25, 1),
        record(
            Op::Change(MembershipChange::Promote { id: 3 }),
            26,
            36,
            Ending::Lost,
        ),
        changed(MembershipChange::Remove { id: 2 }, 45, 65, 5),
    ]
}

fn verdict(history: &[Record]) -> Result<(), &'static str> {
    check(history, &memberships(), false).map_err(|failure| failure.checker)
}

#[test]
fn requested_and_committed_changes_pass() {
    assert_eq!(verdict(&honest()), Ok(()));
}

#[test]
fn a_change_acknowledged_early_or_twice_or_without_a_commit_is_noticed() {
    let mut early = honest();
    early[2] = changed(MembershipChange::Remove { id: 2 }, 45, 55, 4);
    assert_eq!(verdict(&early), Err("changes"));
    let mut twice = honest();
    twice.push(changed(MembershipChange::Remove { id: 2 }, 46, 66, 5));
    assert_eq!(verdict(&twice), Err("changes"));
    let mut never = honest();
    never.push(changed(MembershipChange::Remove { id: 1 }, 67, 68, 5));
    assert_eq!(verdict(&never), Err("changes"));
}

#[test]
fn a_committed_change_without_a_request_or_after_a_rejection_is_noticed() {
    assert_eq!(verdict(&honest()[..2]), Err("changes"));
    let mut refused = honest();
    let not_in_sync = RequestError::Membership(MembershipError::NotInSync);
    if let Some((_, ending)) = &mut refused[1].ended {
        *ending = Ending::Refused(not_in_sync);
    }
    assert_eq!(verdict(&refused), Err("changes"));
}

#[test]
fn a_rejection_without_a_reason_is_noticed() {
    let rejection = |change, error| {
        let ending = Ending::Refused(RequestError::Membership(error));
        let mut history = honest();
        history.push(record(Op::Change(change), 50, 55, ending));
        verdict(&history)
    };
    let remove = |id| MembershipChange::Remove { id };
    assert_eq!(rejection(remove(9), MembershipError::NotFound), Ok(()));
    assert_eq!(
        rejection(remove(1), MembershipError::NotFound),
        Err("changes")
    );
    assert_eq!(rejection(add(), MembershipError::IdExists), Ok(()));
    assert_eq!(rejection(add(), MembershipError::NotFound), Err("changes"));
    assert_eq!(
        rejection(remove(1), MembershipError::NotInSync),
        Err("changes")
    );
}

#[test]
fn a_rejection_because_of_lagging_members_needs_such_members() {
    let rejection = |change, error| {
        let ending = Ending::Refused(RequestError::Membership(error));
        let mut history = honest();
        history.push(record(Op::Change(change), 50, 55, ending));
        verdict(&history)
    };
    use MembershipError::{NotEnoughStarted, NotInSync, Unhealthy};
    let promote = |id| MembershipChange::Promote { id };
    let remove = |id| MembershipChange::Remove { id };
    for error in [NotInSync, NotEnoughStarted] {
        assert_eq!(rejection(promote(3), error), Ok(()));
        assert_eq!(
            rejection(promote(1), error),
            Ok(()),
            "that it votes is last"
        );
        assert_eq!(rejection(promote(9), error), Err("changes"), "nobody");
    }
    let voter = MembershipChange::Add {
        id: 4,
        peer_urls: vec!["http://m4".into()],
        learner: false,
    };
    for error in [NotEnoughStarted, Unhealthy] {
        assert_eq!(rejection(voter.clone(), error), Ok(()));
        assert_eq!(rejection(remove(1), error), Ok(()));
    }
    assert_eq!(rejection(remove(9), NotEnoughStarted), Ok(()));
    assert_eq!(rejection(remove(9), Unhealthy), Err("changes"), "nobody");
    assert_eq!(rejection(add(), Unhealthy), Ok(()));
    assert_eq!(rejection(add(), NotEnoughStarted), Err("changes"));
    let alone = committed(vec![configuration(0, &[&[1]], &[1])]);
    let alone = alone.expect("a cluster of one");
    let refused = Ending::Refused(RequestError::Membership(Unhealthy));
    let checked = check(&[record(Op::Change(voter), 50, 55, refused)], &alone, false);
    let checked = checked.map_err(|failure| failure.checker);
    assert_eq!(checked, Err("changes"), "one alone may always grow");
}

#[test]
fn an_outdated_member_list_is_noticed() {
    let memberships = memberships();
    let list = |place: usize, serializable| {
        let then = memberships
            .committed()
            .nth(place)
            .expect("there are so many");
        let ending = Ending::Listed(list_of(&then.configuration).into());
        let mut history = honest();
        history.push(record(Op::List { serializable }, 65, 70, ending));
        verdict(&history)
    };
    assert_eq!(list(5, false), Ok(()));
    assert_eq!(list(3, false), Err("changes"));
    assert_eq!(list(3, true), Ok(()));
}

#[test]
fn a_promotion_needs_a_request_unless_leaders_promote_by_themselves() {
    let mut history = honest();
    history.remove(1);
    assert_eq!(verdict(&history), Err("changes"));
    assert_eq!(check(&history, &memberships(), true), Ok(()));
    history.pop();
    assert!(check(&history, &memberships(), true).is_err());
}
