//! Words the trouble of a member's disks and memory, for its log and for `metastore status`.

use std::path::PathBuf;
use std::sync::Arc;

use metastore_core::api::trouble::{Disk, Trouble};
use metastore_core::state::published::Published;
use metastore_proto::metastorepb::Problem;

use crate::metrics;
use crate::sync::Mutex;

/// What the threads that use the disks have observed. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Troubles {
    name: String,
    is_managed: bool,
    /// By [`Disk`].
    dirs: [PathBuf; 2],
    observed: Arc<Mutex<Observed>>,
}

#[derive(Default)]
struct Observed {
    /// The last error of a check, by [`Disk`].
    check_errors: [Option<String>; 2],
    /// The error of the last checkpoint.
    checkpoint_error: Option<String>,
    /// Counts the starts and the ends of checkpoints, so it is odd during one.
    jobs: u64,
}

impl Troubles {
    /// `name` is that of this member, and `is_managed` says whether it is in the state `auto`. `dirs` are its data directory
    /// and the directory of its WAL.
    pub(crate) fn new(name: String, is_managed: bool, dirs: [PathBuf; 2]) -> Self {
        Self {
            name,
            is_managed,
            dirs,
            observed: Arc::default(),
        }
    }

    pub(crate) fn note_check(&self, disk: Disk, error: Option<String>) {
        self.observed.lock().check_errors[disk as usize] = error;
    }

    pub(crate) fn note_checkpoint(&self, error: Option<String>) {
        self.observed.lock().checkpoint_error = error;
    }

    /// Runs a job that must keep changing the files of the checkpoints.
    pub(crate) fn during_job<T>(&self, job: impl FnOnce() -> T) -> T {
        self.observed.lock().jobs += 1;
        let result = job();
        self.observed.lock().jobs += 1;
        result
    }

    /// Identifies the job that is running.
    pub(crate) fn running_job(&self) -> Option<u64> {
        Some(self.observed.lock().jobs).filter(|it| it % 2 == 1)
    }

    /// Logs and counts what has changed between two views.
    pub(crate) fn report(&self, old: &Published, new: &Published) {
        if (old.trouble, old.condition.has_dropped_out)
            == (new.trouble, new.condition.has_dropped_out)
        {
            return;
        }
        metrics::HAS_TROUBLE.set(new.trouble.is_some().into());
        metrics::HAS_DROPPED_OUT.set(new.condition.has_dropped_out.into());
        match self.problem(new) {
            Some(it) => tracing::error!("{} {}", it.what, it.remedy),
            None => tracing::info!("the disks and the memory of this member are in order again"),
        }
    }

    pub(crate) fn problem(&self, published: &Published) -> Option<Problem> {
        let trouble = published.trouble?;
        let is_learner = published
            .members
            .iter()
            .any(|it| it.name == self.name && it.is_learner);
        let effect = match trouble {
            Trouble::Missing(_) => {
                " It refuses writes and does not vote, because a restart would lose what it promises."
            }
            _ if published.condition.has_dropped_out && is_learner => {
                " It has dropped out and keeps its data."
            }
            _ if published.condition.has_dropped_out => {
                " It has dropped out and keeps its data, so the cluster tolerates one failure fewer."
            }
            _ => "",
        };
        Some(Problem {
            is_critical: true,
            what: format!("{}.{effect}", self.cause(trouble)),
            remedy: self.remedy(trouble, published),
        })
    }

    fn cause(&self, trouble: Trouble) -> String {
        let (name, observed) = (&self.name, self.observed.lock());
        let dir = |disk: Disk| self.dirs[disk as usize].display();
        let disk_of = |disk| match disk {
            Disk::Data => format!("The data disk of {name} ({})", dir(disk)),
            Disk::Wal => format!("The WAL disk of {name} ({})", dir(disk)),
        };
        let error = |disk: Disk| {
            let error = observed.check_errors[disk as usize].as_ref();
            let error = error.or(observed.checkpoint_error.as_ref());
            error.map_or(String::new(), |it| format!(": {it}"))
        };
        match trouble {
            Trouble::Missing(disk) => {
                format!("Files of {name} were deleted or moved{}", error(disk))
            }
            Trouble::Full(disk) if observed.check_errors[disk as usize].is_some() => format!(
                "{} has no space or no inodes left{}",
                disk_of(disk),
                error(disk)
            ),
            Trouble::Full(disk) => format!("{} is full, apart from a reserve", disk_of(disk)),
            Trouble::MemoryFull => format!("The store has outgrown the memory limit of {name}"),
            Trouble::NoRoomForSnapshot => format!(
                "{} has no room for the leader's snapshot beside its old files",
                disk_of(Disk::Data)
            ),
            Trouble::Fails(disk) => format!("{} cannot be written{}", disk_of(disk), error(disk)),
            Trouble::Hangs(disk) => format!("{} hangs", disk_of(disk)),
        }
    }

    fn remedy(&self, trouble: Trouble, published: &Published) -> String {
        let replace = match self.is_managed {
            true => "stop it, empty its data directory and any `--wal-dir`, and start it again",
            false => {
                "run `etcdctl member remove ID` against another member, empty its data directory and any `--wal-dir`, run `etcdctl member add NAME --peer-urls=URL`, and start it with the flags that this prints"
            }
        };
        // A new member lists nobody, or the first members of the cluster, until it has caught up.
        let is_alone = matches!(&published.members[..], [only]
            if only.name == self.name && published.leader.is_none_or(|it| it == only.id));
        match trouble {
            Trouble::Missing(_) if is_alone => "Do not stop it: its memory may hold the only copy. If the files were moved, move them back. Otherwise run `etcdctl snapshot save` now. Then stop it, and restore that snapshot.".into(),
            Trouble::Missing(_) => format!("If the files were moved, move them back. Otherwise, if most members still have their files, {replace}. If they do not, stop no member before you have run `etcdctl snapshot save` against one. Then stop all, and restore that snapshot."),
            Trouble::Full(Disk::Data) if published.condition.has_dropped_out => format!("Free a fifth of that disk or 500 MiB, whichever is less, plus a tenth of the store's size, and the member recovers within seconds. If the store is what fills it, delete keys and compact. Only if the smaller store does not fit beside the old one, {replace}."),
            Trouble::Full(Disk::Data) => "Free some space on that disk, or enlarge it. If the store is what fills it, delete keys and compact. The member recovers by itself.".into(),
            Trouble::Full(Disk::Wal) => "Free some space on that disk, or enlarge it. The member recovers by itself.".into(),
            Trouble::MemoryFull => "Raise its memory limit, or delete keys and compact. The member recovers by itself.".into(),
            Trouble::NoRoomForSnapshot => format!("Free as much space as the store takes, and it recovers by itself. Or, if the other members are healthy and the store fits on the empty disk, {replace}."),
            Trouble::Fails(_) | Trouble::Hangs(_) => "Check that disk, its mount and its host. The member recovers by itself once the disk works.".into(),
        }
    }
}
