//! The guarantee that each checker verifies, phrased for a user of the store.

/// The promise that is broken if this checker fails.
pub(super) fn of(checker: &str) -> Option<&'static str> {
    let found = PROMISES.iter().find(|(name, _)| *name == checker);
    found.map(|(_, promise)| *promise)
}

#[rustfmt::skip]
const PROMISES: &[(&str, &str)] = &[
    ("answers", "Every response is what a single, correct store would answer at its revision."),
    ("auth", "A user watches only while it has the permission, and a token is valid only as it was issued."),
    ("backup-histories", "A member chains to and deletes only backups of its own history, and a restore gives the state that was asked for, or says why it cannot."),
    ("backups", "A restore gives the keys with their history, the leases and the rights that were backed up."),
    ("bank", "A transaction is atomic: transfers between accounts never change their total."),
    ("bounds", "A member needs bounded memory, and rests when there is nothing to do."),
    ("changes", "A membership change that is acknowledged has happened, and a member list is true."),
    ("compaction", "Revisions below a compaction are gone, and all others can be read."),
    ("contract", "A member keeps its deadlines and limits, wakes up in time, and reports only what is true."),
    ("corruption", "A member whose state differs finds that out and refuses clients. The others go on, and it can be replaced."),
    ("deadline", "A running member answers every request in time, if only with an error."),
    ("disk-damage", "A member never starts from damaged data. It says where the damage is."),
    ("drills", "Without faults, routine tasks succeed promptly, and those that would cost the quorum are refused."),
    ("durable", "An acknowledged write is never lost."),
    ("election-safety", "A term has at most one leader."),
    ("equal-states", "Members that have applied the same entries have the same state."),
    ("fairness", "Expiring leases and slow watchers do not make other clients wait."),
    ("values", "Values stay within their memory budget, damaged ones are repaired, and no file leaks."),
    ("network", "The leader stays and requests succeed on distant, narrow and one-way links, and when all disks stall."),
    ("sick-member", "A member that can know that it is sick costs etcd's Go client no call and no event."),
    ("drop-out", "The trouble of one member's disks or memory stays with that member, and is reported with its cause."),
    ("hung-disk", "A leader whose disk hangs hands over, and no client waits for that disk."),
    ("invariant", "The assumptions of the core and of consensus hold. Nothing panics."),
    ("leases", "A lease lives as long as it was promised, and then ends with all its keys."),
    ("leftovers", "A membership change takes with it all that members keep about members."),
    ("linearizable", "A request sees every write that was acknowledged before it began."),
    ("liveness", "When the faults are over, the cluster recovers by itself."),
    ("locks", "A lock has one owner at a time, and its owners follow each other in order. The key of an abandoned call is deleted, and never that of an owner."),
    ("lost-disk", "A member that has lost its disk does not vote again, and no write that it acknowledged is dropped silently."),
    ("majority", "A majority whose members reach each other serves clients."),
    ("managed", "Members in the state auto form one cluster, keep every acknowledged write, and reach their desired list."),
    ("membership", "Members agree on who belongs to the cluster, and only a quorum of those elects a leader."),
    ("monotonic", "What a running member has published never goes back."),
    ("monotonic-reads", "What a client reads from a running member never goes back."),
    ("once", "A write is applied at most once, and a rejected one never."),
    ("one-history", "A revision means the same changes on every member, for ever."),
    ("quorum", "An entry is applied only when it is on the disks of a quorum."),
    ("reference", "Every request is admitted, applied and answered as the model of the store says."),
    ("releases", "Members of two releases work together: the cluster version rises only once all are upgraded."),
    ("space", "No write takes the store or a prefix beyond its quota, and a full store can always be emptied."),
    ("records", "Each version of a key follows from the one before."),
    ("connections", "Messages to a member arrive in order and without gaps, or are returned to their sender."),
    ("disaster-recovery", "A member that is forced or restored to be a cluster of its own has all its data, and serves."),
    ("disk-space", "A member removes the files that it no longer needs."),
    ("recovery", "A member starts again from whatever a crash or a stop left on its disk."),
    ("registers", "All operations on a key can be put into one order that agrees with real time."),
    ("replay", "After a restart a member has the state that it had before."),
    ("revisions", "Revisions have no gaps, and each belongs to one write."),
    ("stream-order", "A watch stream keeps fragments together, answers its requests in order, and keeps revisions in order for a client that keeps up."),
    ("waste", "A member spends no more space, entries, messages and time than its work needs."),
    ("watch", "A watcher receives every event of its keys, once and in order, or is told why not."),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::PROMISES;

    #[test]
    fn the_checkers_of_the_readme_have_a_promise_and_no_others() {
        let readme = include_str!("../../checkers/README.md").lines();
        let table = readme.skip_while(|line| !line.starts_with("| checker |"));
        let rows = table.skip(2).take_while(|line| line.starts_with('|'));
        let names = rows.filter_map(|row| row.split('|').nth(1));
        let names = names.flat_map(|cell| cell.split('`').skip(1).step_by(2));
        let checkers: BTreeSet<&str> = names.filter(|name| !name.ends_with(".rs")).collect();
        let promised: BTreeSet<&str> = PROMISES.iter().map(|(name, _)| *name).collect();
        assert_eq!(promised, checkers);
    }
}
