//! Logs each change of the membership and each reason why a process cannot join, and keeps the latest for the console.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use metastore_core::api::join::{MemberList, Obstacle, Question};
use metastore_core::api::response::MemberInfo;
use metastore_core::state::published::Published;
use metastore_proto::metastorepb::MembershipEvent;

use crate::sync::Mutex;

const EVENTS_MAX: usize = 50;

/// The latest events. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct MembershipLog(Arc<Mutex<Events>>);

#[derive(Default)]
struct Events {
    latest: VecDeque<MembershipEvent>,
    list_problem: String,
    /// The obstacles that were reported since the membership last changed, by the name of the process.
    reported: BTreeMap<String, Vec<Obstacle>>,
}

impl MembershipLog {
    /// The events, oldest first.
    pub(crate) fn events(&self) -> Vec<MembershipEvent> {
        self.0.lock().latest.clone().into()
    }

    /// What is wrong with this member's own list, or an empty text.
    pub(crate) fn list_problem(&self) -> String {
        self.0.lock().list_problem.clone()
    }

    pub(crate) fn set_list_problem(&self, problem: &str) {
        problem.clone_into(&mut self.0.lock().list_problem);
    }

    pub(super) fn note_request(&self, request: &Question) {
        let mut events = self.0.lock();
        // Without TLS, anybody can make up names.
        if let Some(obstacle) = request.obstacle
            && events.reported.len() < EVENTS_MAX
        {
            let reported = events.reported.entry(request.name.clone()).or_default();
            if !reported.contains(&obstacle) {
                reported.push(obstacle);
                events.add(format!(
                    "{} is waiting to join: {}",
                    request.name.escape_debug(),
                    explain(obstacle)
                ));
            }
        }
    }

    pub(super) fn note_changes(&self, before: &Published, now: &Published) {
        let list = MemberList(&now.cluster.desired_list);
        if list.0 != before.cluster.desired_list {
            self.0.lock().add(match list.0 {
                "" => "the cluster no longer manages its membership".into(),
                _ => format!(
                    "the desired members are now {}",
                    Vec::from_iter(list.names()).join(", ")
                ),
            });
        }
        let (old, new) = (&before.committed_members, &now.committed_members);
        if Arc::ptr_eq(old, new) {
            return;
        }
        let mut events = self.0.lock();
        let mut add = |member: &MemberInfo, what: &str| {
            let name = list.name_of(member).unwrap_or(&member.name);
            events.reported.clear();
            events.add(format!(
                "{} ({:x}) {what}",
                if name.is_empty() { "a member" } else { name },
                member.id
            ));
        };
        for member in old
            .iter()
            .filter(|it| new.iter().all(|other| other.id != it.id))
        {
            add(
                member,
                match list.name_of(member) {
                    Some(_) => "was removed, and may rejoin under a new id",
                    None => "was removed",
                },
            );
        }
        for member in new.iter() {
            match (
                old.iter()
                    .find(|it| it.id == member.id)
                    .map(|it| it.is_learner),
                member.is_learner,
            ) {
                (None, true) => add(member, "was added as a learner"),
                (None, false) => add(member, "was added"),
                (Some(true), false) => add(member, "was promoted to a voter"),
                _ => {}
            }
        }
    }
}

impl Events {
    fn add(&mut self, what: String) {
        tracing::info!("{what}");
        if self.latest.len() == EVENTS_MAX {
            self.latest.pop_front();
        }
        let unix_millis = chrono::Utc::now().timestamp_millis();
        self.latest.push_back(MembershipEvent { unix_millis, what });
    }
}

/// Says why a process waits, and what an operator can do.
pub(crate) fn explain(obstacle: Obstacle) -> &'static str {
    match obstacle {
        Obstacle::NotManaged => {
            "the cluster does not manage its membership yet; upgrade all members, and start most of them with --initial-cluster-state auto and the same list"
        }
        Obstacle::Unlisted => {
            "it is not listed with these peer URLs; to add it, give it and a majority of the members the same list with it"
        }
        Obstacle::FormerSelfIsActive => {
            "a member with its name or peer URL still answers the leader; if this persists, stop one of the two"
        }
        Obstacle::OtherIsJoining => "another member is joining, and they join one at a time",
        Obstacle::LeaderIsSilent => {
            "the leader has not admitted it yet; if this persists, check that it can dial the leader"
        }
        Obstacle::NoQuorum => {
            "the cluster has data but no leader; start the other members, follow the advice in their logs if they are fenced, or correct the list if the cluster has moved to other machines. If a majority of the disks is lost for good, stop the member for which `metastore check` prints the highest term and index, run `metastore force-new-cluster` on its data directory and start it again, or restore a backup"
        }
        Obstacle::ForeignData => {
            "its data directory belongs to another cluster, or to another member of this one; mount the right volume, or move the directory aside"
        }
        Obstacle::MemberIsSilent => {
            "a new cluster is bootstrapped only when every listed member answers that it is empty; start or upgrade the others, and check DNS and the network"
        }
        Obstacle::ListsDiffer => {
            "the members are empty, but their lists differ; give all of them the same --initial-cluster"
        }
        Obstacle::Expected => {
            "all listed members are empty, but an existing cluster has called one of them, so they do not bootstrap; list the old and the new members together on all of them. If that cluster is a drill or another one, take these members off its list, and if it is gone, restart them"
        }
        Obstacle::SeveralClusters => {
            "the listed members are in several clusters, or several have called, and it cannot tell which one to join; choose one, stop the members of the others, and move their data directories aside. If one is only a drill that has called, stop it and restart this member"
        }
        Obstacle::Backups => {
            "all members are empty, but not all have confirmed that --backup-url has no backups; if this persists, stop one member, run `metastore snapshot restore` for it alone and start it, or set --bootstrap-despite-backups on all to begin with an empty store"
        }
    }
}
