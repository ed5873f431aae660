//! Words what a member has found out about other clusters and other data, for its log and for `metastore status`.

use std::sync::Arc;

use metastore_core::api::history::History;
use metastore_core::api::standing::{Findings, Rival, Yielded};
use metastore_core::member::Report;
use metastore_proto::metastorepb::Problem;

use crate::sync::Mutex;

/// The member's current findings. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Conflicts {
    name: String,
    is_managed: bool,
    found: Arc<Mutex<Found>>,
}

#[derive(Default)]
struct Found {
    findings: Arc<Findings>,
    /// The member has given way in a corruption check, without a majority.
    is_disputed: bool,
}

impl Conflicts {
    /// `name` is that of this member, and `is_managed` says whether it is in the state `auto`.
    pub(crate) fn new(name: String, is_managed: bool) -> Self {
        Self {
            name,
            is_managed,
            found: Arc::default(),
        }
    }

    /// The problems, most important first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let found = self.found.lock();
        let mut problems = self.describe(&found.findings);
        problems.extend(found.is_disputed.then(|| Problem {
            is_critical: true,
            what: format!(
                "The data of {} differ from those of another member, and no majority of independent copies confirms either. It rejects writes and linearizable reads.",
                self.name
            ),
            remedy: "Start all members. If that does not decide it, compare their data with `etcdctl get --consistency=s`, and replace the member that is wrong. If most are wrong, stop those, move their data directories aside, and restart the right one once with `--force-new-cluster`.".into(),
        }));
        problems
    }

    /// Logs the problems that are new.
    pub(super) fn set_findings(&self, findings: Arc<Findings>) {
        let now = self.describe(&findings);
        let before = std::mem::replace(&mut self.found.lock().findings, findings);
        let before = self.describe(&before);
        for problem in now.iter().filter(|it| !before.contains(it)) {
            match problem.is_critical {
                true => tracing::error!("{} {}", problem.what, problem.remedy),
                false => tracing::warn!("{} {}", problem.what, problem.remedy),
            }
        }
    }

    pub(super) fn note_dispute(&self, report: &Report) {
        match report {
            Report::Corrupt { by_majority, .. } => self.found.lock().is_disputed = !by_majority,
            Report::CorruptionCleared => self.found.lock().is_disputed = false,
            _ => {}
        }
    }

    fn describe(&self, findings: &Findings) -> Vec<Problem> {
        if let Some(yielded) = &findings.yielded {
            return vec![self.of_yielded(yielded)];
        }
        let serving = findings.serving.iter().map(|it| Problem {
            is_critical: true,
            what: format!("{} has found a second cluster that acknowledges writes: {}.", self.name, rival(it)),
            remedy: "If neither has yielded within seconds, choose one. Stop the members of the other, save their writes with `metastore snapshot export`, move their data directories aside, and let them join again. If both are meant to run, as in a drill, take them off each other's lists, or keep them from reaching each other.".into(),
        });
        let stopped = findings.stopped.iter().map(|it| Problem {
            is_critical: false,
            what: format!("{} has found the data of another cluster: {}, which does not serve.", self.name, rival(it)),
            remedy: "Its own status says whether it may have writes that this cluster lacks. Stop it, save those with `metastore snapshot export`, move its data directory aside, and let it join again.".into(),
        });
        let callers = findings.callers.iter().map(|it| Problem {
            is_critical: false,
            what: format!("Another cluster counts {} among its present or former members: {}.", self.name, rival(it)),
            remedy: "Check that clients do not use both. If the other cluster was started from a member that this cluster had removed, its data are out of date, so stop the other cluster. If the other cluster was forced in order to replace this cluster, stop this cluster. If this member was restored alone, replace either this member or the others. Otherwise take this member off the other cluster's list.".into(),
        });
        let refused = findings.refused_leaders.iter().map(|it| Problem {
            is_critical: true,
            what: format!("{} refuses {} as its leader, because that member lacks committed entries.", self.name, it.escape_debug()),
            remedy: "It probably runs on an old copy of its data directory. Unless it yields within seconds, stop it, save its writes with `metastore snapshot export`, move that directory aside, and let it join again.".into(),
        });
        let original = findings.original.iter().map(|it| Problem {
            is_critical: true,
            what: format!("{} runs on a copy of the data directory of the member at {}, which is running too. They do not serve the same data.", self.name, it.escape_debug()),
            remedy: "Never give a client both endpoints. Stop this copy, or for a drill restart it once with `--force-new-cluster` and only itself in its list.".into(),
        });
        let critical = serving.chain(refused).chain(original);
        critical.chain(stopped).chain(callers).collect()
    }

    fn of_yielded(&self, yielded: &Yielded) -> Problem {
        let reason = match yielded.by_force {
            true => "That cluster was started with --force-new-cluster",
            false => "That cluster has the better claim to the listed members",
        };
        let writes = match yielded.may_have_writes {
            true => {
                "This member keeps its data, which may have acknowledged writes that the other cluster lacks."
            }
            false => {
                "This member keeps its data, and has acknowledged no write since the force, the restore or the conversion."
            }
        };
        let (join, alone) = match self.is_managed {
            true => (
                "move its data directory aside, and start it again",
                " and only itself in its list",
            ),
            false => (
                "move its data directory aside, and add it with `etcdctl member add`",
                "",
            ),
        };
        let unflagged = match yielded.ignores_force {
            true => "restart this member without the flag that has forced it before, ",
            false => "",
        };
        let by_itself = match self.is_managed && yielded.by_force && !yielded.may_have_writes {
            true => "It rejoins by itself once the other cluster lists it. Otherwise, to",
            false => "To",
        };
        Problem {
            is_critical: true,
            what: format!(
                "{} has yielded, and refuses all clients: {}. {reason}. {writes}",
                self.name,
                rival(&yielded.to)
            ),
            remedy: format!(
                "{by_itself} join the other cluster, stop this member, save what you need with `metastore snapshot export`, {join}. Include any `--wal-dir` in the export and the move. To go on with this member's data instead, stop the other cluster, {unflagged}and restart this member once with `--force-new-cluster`{alone}."
            ),
        }
    }
}

/// Names and URLs come from other processes, which may be anybody's.
fn rival(Rival { name, url, history }: &Rival) -> String {
    let History { cluster_id, id } = history;
    format!(
        "{} at {} is in cluster {cluster_id:x} with the history {id:016x}",
        name.escape_debug(),
        url.escape_debug()
    )
}
