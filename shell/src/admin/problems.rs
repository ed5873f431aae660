//! Finds what is wrong with a cluster, and describes each problem and its remedy.

use std::collections::BTreeSet;

use indicatif::{BinaryBytes, DecimalBytes};
use metastore_core::state::PUT_BYTES_MIN;
use metastore_proto::metastorepb::{Alarm, MemberStatus, OverviewResponse, PrefixUsage, Problem};

use super::certificates::expiry;
use super::status::{LAG_MAX, is_working_voter, quorum};

/// A mean sync above this is slow. etcd's guide asks for 10 ms at the 99th percentile.
const SYNC_MICROS_MAX: u64 = 50_000;

/// More leaders in five minutes than a rolling restart has.
const LEADER_CHANGES_MAX: u64 = 5;

/// So many slow or failed requests in five minutes happen at any change of leaders.
const SLOW_REQUESTS_MAX: u64 = 100;

/// The command looks the revision up when it runs, because the deletes before it must be included.
const COMPACTION: &str =
    "compact with `etcdctl compaction $(etcdctl get x -w fields | awk '/^.Revision/ {print $3}')`";

/// Lists the problems of a cluster, beginning with those that make clients fail.
pub(super) fn find(overview: &OverviewResponse) -> Vec<Problem> {
    let members = &overview.members;
    let mut all = Vec::from_iter(members.iter().flat_map(|it| &it.problems).cloned());
    let own_id = overview.header.map(|it| it.member_id);
    // The cluster of a member that is fenced is abandoned, so advice on its repair would mislead.
    if members
        .iter()
        .any(|it| it.is_fenced && Some(it.id) == own_id)
    {
        return all;
    }
    all.extend(of_histories(members).or_else(|| of_leaders(members)));
    all.extend(of_quorum(members));
    all.extend(overview.alarms.iter().map(|it| of_alarm(it, overview)));
    all.extend(members.iter().filter_map(|it| of_member(it, overview)));
    all.extend(of_desired_members(overview));
    // A member in trouble may say that it has no room, whatever the size of the store.
    if overview.alarms.is_empty() && members.iter().all(|it| !it.has_trouble) {
        all.extend(of_space(overview));
    }
    let prefixes = overview.quotas.iter().flat_map(|it| &it.prefixes);
    all.extend(prefixes.filter_map(of_prefix));
    all.extend(members.iter().flat_map(of_last_minutes));
    all.extend(members.iter().flat_map(of_certificates));
    all.extend(of_releases(members));
    all.sort_by_key(|it| !it.is_critical);
    all
}

fn warning(what: impl Into<String>, remedy: impl Into<String>) -> Problem {
    Problem {
        is_critical: false,
        what: what.into(),
        remedy: remedy.into(),
    }
}

fn critical(what: impl Into<String>, remedy: impl Into<String>) -> Problem {
    Problem {
        is_critical: true,
        ..warning(what, remedy)
    }
}

/// A forced member keeps its ids, so it still answers the members that it has left.
fn of_histories(members: &[MemberStatus]) -> Option<Problem> {
    let mut known = members
        .iter()
        .filter(|it| it.history_id != 0 && !it.is_fenced);
    let one = known.next()?;
    let other = known.find(|it| it.history_id != one.history_id)?;
    Some(critical(
        format!(
            "{} and {} have different histories, so they do not serve the same data.",
            one.name, other.name
        ),
        "One of them was forced, or started on other data. Stop the members whose history you do not want, save their writes with `metastore snapshot export`, move their data directories aside, and add them again.",
    ))
}

/// A member on an old volume can lead the cluster as it once was, under the same ids.
fn of_leaders(members: &[MemberStatus]) -> Option<Problem> {
    // A member whose disk hangs cannot record its successor.
    let mut leaders = members
        .iter()
        .filter(|it| it.leader == it.id && !it.is_fenced && !it.is_disk_stalled && !it.has_trouble);
    let (one, other) = (leaders.next()?, leaders.next()?);
    Some(critical(
        format!("{} and {} both act as the leader.", one.name, other.name),
        "That is normal for a moment during an election. If it persists, one of them runs on an old copy of its data directory. Stop it, save its writes with `metastore snapshot export`, move that directory aside, and add it again.",
    ))
}

fn of_quorum(members: &[MemberStatus]) -> Option<Problem> {
    let voters = || members.iter().filter(|it| !it.is_learner);
    let (reached, needed) = (
        voters().filter(|it| it.error.is_empty()).count(),
        quorum(members),
    );
    if reached < needed {
        let count = voters().count();
        return Some(critical(
            format!(
                "This member reaches {reached} of {count} voters, and a quorum needs {needed}. Its writes and linearizable reads fail."
            ),
            "Start the other members, or check the network between the members. If they are lost permanently, stop all survivors, run `metastore force-new-cluster` on the data directory of the one for which `metastore check` prints the highest term and index, and start only that one. In the state `auto` it serves once a majority of its list has joined it, so start the others on empty directories, or list only that member.",
        ));
    }
    members.iter().all(|it| it.leader == 0).then(|| {
        critical(
            "There is no leader. Writes and linearizable reads wait or fail.",
            "An election takes a few seconds. If this persists, look for slow disks and lost connections in the logs of the members.",
        )
    })
}

/// Shows a size and its limit in the units in which the limit was probably set.
fn sizes(used: u64, allowed: u64) -> [String; 2] {
    let is_decimal = allowed.is_multiple_of(100_000)
        || allowed.is_multiple_of(1000) && !allowed.is_multiple_of(1024);
    [used, allowed].map(|it| {
        if is_decimal {
            DecimalBytes(it).to_string()
        } else {
            BinaryBytes(it).to_string()
        }
    })
}

fn of_certificates(member: &MemberStatus) -> impl Iterator<Item = Problem> {
    member.certificates.iter().filter(|it| it.needs_renewal).map(|it| Problem {
        is_critical: it.seconds_left < 0,
        what: format!("The certificate in {} of {} {}.", it.flag, member.name, expiry(it)),
        remedy: "Replace that file and its key. The member needs no restart. With kubeadm, run `kubeadm certs renew all`.".into(),
    })
}

fn of_alarm(alarm: &Alarm, overview: &OverviewResponse) -> Problem {
    let member = overview.members.iter().find(|it| it.id == alarm.member_id);
    let name = member.map_or_else(|| format!("{:x}", alarm.member_id), |it| it.name.clone());
    match alarm.kind.as_str() {
        kind if alarm.is_manual => critical(
            format!("The alarm {kind} was raised by hand, and it blocks writes."),
            "`metastore migrate` raises it at the cut-over. If it is not intended, run `etcdctl alarm disarm`.",
        ),
        "NOSPACE" if member.is_some_and(|it| it.has_trouble) => critical(
            format!("Writes that add data are rejected (NOSPACE), because a quorum needs {name}."),
            format!(
                "Solve the problem of {name}, or bring back the other members. The alarm clears itself."
            ),
        ),
        "NOSPACE" => critical(
            format!("The store is full (NOSPACE on {name}). Writes that add data are rejected."),
            format!(
                "The console's Space page shows what has grown. Delete keys, then {}. Or restart all members with a higher `--quota-backend-bytes`: the smallest value applies, unless the memory or the free disk space of a quorum allows less, which the log would say. The alarm clears itself.",
                COMPACTION
            ),
        ),
        _ => critical(
            format!(
                "The data of {name} differ from those of the others (CORRUPT), so it refuses to serve them."
            ),
            format!(
                "Run `etcdctl member remove {:x}`, delete its data directory, and add it again.",
                alarm.member_id
            ),
        ),
    }
}

/// The worst that can be said of one member now.
fn of_member(member: &MemberStatus, overview: &OverviewResponse) -> Option<Problem> {
    let (name, all) = (&member.name, &overview.members);
    let is_managed = !overview.desired_members.is_empty();
    Some(if is_managed && member.is_learner {
        warning(
            format!("{name} is joining as a learner."),
            "It is promoted when it has caught up. If this persists, read its log.",
        )
    } else if !member.error.is_empty() {
        of_silent_member(member, overview)
    } else if !member.error.is_empty() || member.is_fenced || member.has_trouble {
        return None;
    } else if member.is_disk_stalled {
        critical(
            format!("The disk of {name} hangs."),
            "Check that disk and its host. The member recovers by itself when the disk responds.",
        )
    } else if member.leader == 0 && all.iter().any(|it| it.leader != 0) {
        critical(
            format!("{name} knows no leader, though others do. Its clients wait or fail."),
            "Check the network between it and the leader.",
        )
    } else if member.has_damaged_values {
        critical(
            format!(
                "{name} has damaged values. Snapshots and reads that need them fail until they are repaired."
            ),
            "Check its disk. Its log names the keys. If no other member has them, overwrite or delete these keys, and compact.",
        )
    } else if member.lag > LAG_MAX || member.is_stuck {
        warning(
            format!(
                "{name} is {} entries behind. Its reads wait, or are stale.",
                member.lag
            ),
            "If it has just restarted, it catches up by itself. Otherwise check its disk, its CPU usage and its network.",
        )
    } else if !member.sickness.is_empty() && member.leader != 0 && !member.is_corrupt {
        let clients = if member.is_closed {
            "It refuses clients meanwhile."
        } else {
            "Its clients wait meanwhile."
        };
        warning(
            format!("{name} {}. {clients}", member.sickness),
            "If this persists, read its log, and check its disk and its network.",
        )
    } else if !member.list_problem.is_empty() {
        warning(
            format!("The list of members on {name} {}.", member.list_problem),
            "Give all members the same, correct `--initial-cluster` or `--initial-cluster-file`.",
        )
    } else if member.is_draining {
        warning(
            format!("{name} is draining, and takes no clients."),
            format!(
                "Restart it, or run `metastore drain --undo --endpoints {}`.",
                member.client_urls.first().map_or("URL", |it| it)
            ),
        )
    } else {
        return None;
    })
}

fn of_silent_member(member: &MemberStatus, overview: &OverviewResponse) -> Problem {
    let (name, all) = (&member.name, &overview.members);
    let is_managed = !overview.desired_members.is_empty();
    let is_last = all.iter().filter(|it| is_working_voter(it)).count() == quorum(all);
    let risk = if is_last && !member.is_learner {
        " If one more fails, the cluster stops."
    } else {
        ""
    };
    let replacement = match is_managed {
        // A change of the membership needs a quorum.
        _ if of_quorum(all).is_some() => "get the quorum back first".into(),
        true => "start it on an empty disk, or take it off the list of members".into(),
        false => format!(
            "run `etcdctl member remove {:x}` and add a new member",
            member.id
        ),
    };
    warning(
        format!("{name} does not answer: {}.{risk}", member.error),
        format!(
            "Start it, or check the network between the members. If it is lost permanently, {replacement}."
        ),
    )
}

/// The differences between the members and the desired list.
fn of_desired_members(overview: &OverviewResponse) -> Vec<Problem> {
    let (desired, members) = (&overview.desired_members, &overview.members);
    let missing = desired
        .iter()
        .filter(|name| members.iter().all(|it| it.name != **name));
    let missing = missing.map(|name| {
        warning(
            format!("{name} is listed, but has not joined."),
            "Start it. If it is running, its log says what it is waiting for, or that it is fenced.",
        )
    });
    let unlisted = members
        .iter()
        .filter(|it| !desired.is_empty() && !it.is_learner && !desired.contains(&it.name));
    let unlisted = unlisted.map(|it| {
        warning(
            format!("{} is no longer listed.", it.name),
            "It is removed once most voters have the new list and all listed members vote and have been compared with the others.",
        )
    });
    missing.chain(unlisted).collect()
}

fn is_nearly_full(used: u64, allowed: u64) -> bool {
    allowed > 0 && used >= allowed - allowed / 5
}

fn of_space(overview: &OverviewResponse) -> Option<Problem> {
    let full = overview
        .members
        .iter()
        .find(|it| is_nearly_full(it.bytes_in_use, it.quota_bytes))?;
    let [used, allowed] = sizes(full.bytes_in_use, full.quota_bytes);
    let remedy = match overview.compact_revision {
        ..0 => format!(
            "The store has never been compacted. Set `--auto-compaction-retention`, and {}.",
            COMPACTION
        ),
        _ => format!(
            "The console's Space page shows what has grown. Delete keys, then {COMPACTION}. Or raise the lowest of `--quota-backend-bytes`, memory and free disk space."
        ),
    };
    Some(warning(
        format!("The store is nearly full: {used} of {allowed}."),
        remedy,
    ))
}

fn of_prefix(usage: &PrefixUsage) -> Option<Problem> {
    let is_full = usage.used_bytes + PUT_BYTES_MIN > usage.allowed_bytes;
    (is_full || is_nearly_full(usage.used_bytes, usage.allowed_bytes)).then(|| {
        let [used, allowed] = sizes(usage.used_bytes, usage.allowed_bytes);
        Problem {
            is_critical: is_full,
            what: format!("{} has {used} of its quota of {allowed}. Puts that do not fit are rejected.", usage.prefix.escape_ascii()),
            remedy: format!("History counts, too. Delete keys, then {}, or raise it with `metastore quota set PREFIX SIZE`.", COMPACTION),
        }
    })
}

fn of_last_minutes(member: &MemberStatus) -> Vec<Problem> {
    let (name, bad_requests) = (
        &member.name,
        member.slow_requests.max(member.failed_proposals),
    );
    let found = [
        (
            member.sync_micros > SYNC_MICROS_MAX,
            format!(
                "The disk of {name} is slow: an fsync takes {} ms.",
                member.sync_micros / 1000
            ),
            "Find what else uses that disk, or give the WAL its own disk with `--wal-dir`.",
        ),
        (
            member.leader_changes > LEADER_CHANGES_MAX,
            format!(
                "{name} has seen {} leaders in five minutes.",
                member.leader_changes
            ),
            "Look for slow disks, CPU starvation and lost packets, or raise `--election-timeout`.",
        ),
        (
            bad_requests > SLOW_REQUESTS_MAX,
            format!("{bad_requests} requests were slow or have failed on {name} in five minutes."),
            "The lines `request stats` in its log name the clients, and say where the time went.",
        ),
        (
            member.rejected_calls > SLOW_REQUESTS_MAX,
            format!(
                "{name} has rejected {} calls for overload in five minutes.",
                member.rejected_calls
            ),
            "Its log names the client and the limit. Slow that client down, or raise the limit.",
        ),
        (
            member.slow_watchers > 0,
            format!(
                "Watchers on {name} that are behind: {}.",
                member.slow_watchers
            ),
            "The Watchers page shows their clients. They catch up if those clients read, and are otherwise cancelled at a compaction.",
        ),
        (
            member.failed_backups > 0,
            format!("The backups of {name} fail."),
            "Its log says why. `metastore snapshot list` shows the last good one.",
        ),
        (
            member.lost_access_records > 0,
            format!(
                "The access log of {name} has lost {} records.",
                member.lost_access_records
            ),
            "Its disk is full or too slow.",
        ),
        (
            member.lost_log_lines > 0,
            format!(
                "The log of {name} has lost {} lines.",
                member.lost_log_lines
            ),
            "Check what reads its standard error, or the disk of `--log-outputs`.",
        ),
    ];
    let found = found.into_iter().filter(|(is_so, ..)| *is_so);
    found
        .map(|(_, what, remedy)| warning(what, remedy))
        .collect()
}

fn of_releases(members: &[MemberStatus]) -> Option<Problem> {
    let releases: BTreeSet<_> = members
        .iter()
        .filter(|it| it.error.is_empty())
        .map(|it| &it.version)
        .collect();
    (releases.len() > 1).then(|| {
        warning(
            "The members run different releases.",
            "Finish the upgrade, one member at a time.",
        )
    })
}

#[cfg(test)]
mod tests {
    use metastore_proto::metastorepb::QuotasResponse;

    use super::*;

    /// The problems of three members after a change, with `!` before a critical one.
    fn after(change: impl FnOnce(&mut OverviewResponse)) -> Vec<String> {
        let member = |id| MemberStatus {
            id,
            name: format!("m{id}"),
            version: "1".into(),
            leader: 1,
            quota_bytes: 1000,
            ..MemberStatus::default()
        };
        let mut overview = OverviewResponse {
            members: (0..3).map(member).collect(),
            ..OverviewResponse::default()
        };
        change(&mut overview);
        let line = |it: Problem| format!("{}{}", if it.is_critical { "!" } else { "" }, it.what);
        find(&overview).into_iter().map(line).collect()
    }

    #[test]
    fn a_sound_cluster_has_no_problem_and_the_worst_comes_first() {
        assert_eq!(after(|_| {}), [""; 0]);
        let found = after(|it| {
            it.members[0].bytes_in_use = 800;
            it.members[1].error = "refused".into();
            it.members[2].leader = 0;
        });
        let expected = [
            "!m2 knows no leader, though others do. Its clients wait or fail.",
            "m1 does not answer: refused.",
            "The store is nearly full: 800 B of 1.00 kB.",
        ];
        assert_eq!(found, expected);
    }

    fn alarm(kind: &str, is_manual: bool) -> Vec<Alarm> {
        vec![Alarm {
            member_id: 2,
            kind: kind.into(),
            is_manual,
        }]
    }

    fn quota(used_bytes: u64) -> Option<QuotasResponse> {
        let prefixes = vec![PrefixUsage {
            prefix: b"/a/".into(),
            allowed_bytes: 10_240,
            used_bytes,
        }];
        Some(QuotasResponse {
            prefixes,
            users: Vec::new(),
        })
    }

    #[test]
    fn each_kind_of_trouble_is_named_once() {
        type Change = fn(&mut OverviewResponse);
        let cases: [(Change, &str); 14] = [
            (
                |it| it.members[1].has_damaged_values = true,
                "!m1 has damaged values.",
            ),
            (
                |it| it.members.iter_mut().for_each(|it| it.leader = 0),
                "!There is no leader.",
            ),
            (
                |it| it.members[1].error = "silent".into(),
                "m1 does not answer: silent. If one more fails",
            ),
            (
                |it| it.members[1].is_disk_stalled = true,
                "!The disk of m1 hangs.",
            ),
            (|it| it.members[1].lag = 1001, "m1 is 1001 entries behind."),
            (|it| it.members[1].is_draining = true, "m1 is draining"),
            (
                |it| it.members[1].sync_micros = 80_000,
                "The disk of m1 is slow: an fsync takes 80 ms.",
            ),
            (
                |it| it.members[1].failed_backups = 1,
                "The backups of m1 fail.",
            ),
            (
                |it| it.members[1].version = "9.9.9".into(),
                "The members run different",
            ),
            (
                |it| it.alarms = alarm("NOSPACE", false),
                "!The store is full (NOSPACE on m2).",
            ),
            (
                |it| it.alarms = alarm("CORRUPT", false),
                "!The data of m2 differ",
            ),
            (
                |it| it.alarms = alarm("CORRUPT", true),
                "!The alarm CORRUPT was raised by hand",
            ),
            (
                |it| it.quotas = quota(9216),
                "/a/ has 9.00 KiB of its quota of 10.00 KiB.",
            ),
            (|it| it.quotas = quota(10_100), "!/a/ has"),
        ];
        for (change, expected) in cases {
            let found = after(change);
            assert!(
                matches!(&found[..], [only] if only.starts_with(expected)),
                "{expected}: {found:?}"
            );
        }
    }
}
