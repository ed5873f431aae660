//! An operator who does not follow the guide, and the rules that must hold whatever this operator does.
//!
//! The simulator and the chaos test each supply a [`Site`]. Everything here sees it only from outside, as an operator would.
//!
//! A run begins with mistakes that must leave the cluster unharmed. It goes on with mistakes that split it or destroy data. At
//! the end the operator follows the printed advice, which must lead back to one healthy cluster.

mod harmful;
mod harmless;
mod operator;
mod recovery;
mod rules;

use std::collections::BTreeSet;
use std::time::Duration;

use metastore_core::api::history::History;
use metastore_core::raft::RecoveredLog;
use metastore_core::raft::layout;
use metastore_core::storage::wal::Record;

use self::operator::Operator;
use crate::Failure;

/// The machines for the cluster are numbered from 0. Those after them are a test lab on the same network.
pub const PRODUCTION_MACHINES: usize = 5;
/// The number of all machines.
pub const MACHINES: usize = PRODUCTION_MACHINES + 3;

/// The command line of a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Flags {
    /// `--name`.
    pub name: String,
    /// The list of members, each with its name and its machine.
    pub list: Vec<(String, usize)>,
    /// Whether `--initial-cluster-state auto` was left out. That happens only on a machine with data.
    pub is_manual: bool,
    /// `--force-new-cluster`. Only a manual member has it.
    pub forces: bool,
    /// Whether `--initial-advertise-peer-urls` was dropped. Otherwise it is the machine's address. Only a manual member drops it.
    pub omits_url: bool,
}

/// The faults of the network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    /// These machines reach only each other.
    pub cut_off: BTreeSet<usize>,
    /// The name of this machine does not resolve, so it can only dial out.
    pub unresolved: Option<usize>,
    /// The name of the first machine leads to the second. A site without DNS treats it as unresolved.
    pub misdirected: Option<(usize, usize)>,
}

/// What a member with an open client port says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// Its history.
    pub history: History,
    /// Its member id.
    pub id: u64,
    /// The ids and the machines of the committed voters.
    pub voters: Vec<(u64, usize)>,
    /// The number of committed learners.
    pub learners: usize,
    /// The names on the desired list.
    pub desired: BTreeSet<String>,
    /// The id of its leader.
    pub leader: Option<u64>,
    /// Whether it is fenced.
    pub is_fenced: bool,
    /// Whether it says that it waits for a majority of its list.
    pub awaits_majority: bool,
    /// Whether it reports a critical conflict with another cluster or with other data.
    pub has_conflict: bool,
}

/// Machines, their disks and their network. Methods that touch a volume are called only while its machine is stopped.
pub trait Site {
    /// A copy of a volume.
    type Volume;

    /// The election timeout of all members.
    fn election_timeout(&self) -> Duration;
    /// How much longer than promised a reaction may take, because the site runs on a busy machine.
    fn slack(&self) -> Duration;
    /// The time since the start of the run.
    fn now(&self) -> Duration;
    /// A random number below `count`.
    fn draw(&mut self, count: usize) -> usize;
    /// Records a step for the report of a failure.
    fn tell(&mut self, words: String);
    /// Lets time pass.
    fn wait(&mut self, time: Duration);

    /// Starts the process of a machine.
    fn start(&mut self, machine: usize, flags: &Flags);
    /// Rewrites the list of a running process.
    fn set_list(&mut self, machine: usize, flags: &Flags);
    /// Kills the process, if there is one.
    fn kill(&mut self, machine: usize);
    /// Whether the process has been started and has not exited.
    fn is_running(&mut self, machine: usize) -> bool;
    /// Replaces the faults of the network.
    fn set_network(&mut self, network: &Network);

    /// Whether a volume has a member. This may be asked at any time, like [`Site::writes_on`].
    fn has_owner(&mut self, machine: usize) -> bool;
    /// Copies a volume, unless it has no member.
    fn copy(&mut self, machine: usize) -> Option<Self::Volume>;
    /// Replaces a volume with a copy, or with an empty one.
    fn mount(&mut self, machine: usize, volume: Option<&Self::Volume>);
    /// Saves a snapshot from a running member. Returns whether that has worked.
    fn take_snapshot(&mut self, machine: usize) -> bool;
    /// Replaces a volume with the last snapshot, for a cluster of the listed members.
    fn restore(&mut self, machine: usize, flags: &Flags);
    /// Runs `metastore force-new-cluster` with the machine's address. The volume has a member.
    fn force(&mut self, machine: usize);
    /// Runs `metastore unfence`. The volume has a member, which is fenced.
    fn unfence(&mut self, machine: usize);
    /// Changes the value of a write in the WAL, with valid checksums. Returns whether the WAL has that write.
    fn forge(&mut self, machine: usize, write: u64) -> bool;
    /// The writes that are anywhere on a volume, except in the files of former members.
    fn writes_on(&mut self, machine: usize) -> BTreeSet<u64>;

    /// Puts [`key`] with the same text as its value. Returns whether it was acknowledged within an election timeout.
    fn put(&mut self, machine: usize, write: u64) -> bool;
    /// Asks the leader on a machine to hand over to the member with this id.
    fn move_leader(&mut self, machine: usize, target: u64);
    /// Asks the member on a machine to add a learner at the address of `target`.
    fn add_learner(&mut self, machine: usize, target: usize);
    /// Asks a member for its status.
    fn status(&mut self, machine: usize) -> Option<Status>;
}

/// The key and the value of the write with this number.
pub fn key(write: u64) -> String {
    format!("write-{write:06}")
}

/// The numbers of the writes whose key and value both occur in these bytes, within a few bytes of each other.
pub fn writes_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    const GAP_MAX: usize = 16;
    let length = key(0).len();
    let starts = (0..bytes.len()).filter(|at| bytes[*at] == b'w');
    starts.filter_map(move |at| {
        let (text, rest) = bytes[at..].split_at_checked(length)?;
        let number = std::str::from_utf8(text.strip_prefix(b"write-")?).ok()?;
        let mut later = rest.windows(length).take(GAP_MAX);
        later.any(|it| it == text).then(|| number.parse().ok())?
    })
}

/// Bootstraps a cluster, makes about this many mistakes, and repairs it.
///
/// # Errors
/// The first rule that is broken.
pub fn run(site: &mut impl Site, mistakes: usize) -> Result<(), Failure> {
    let mut operator = Operator::new(site);
    let harmless = operator.draw(mistakes + 1);
    harmless::run(&mut operator, harmless)?;
    harmful::run(&mut operator, mistakes - harmless)?;
    recovery::run(&mut operator)
}

/// The WAL records that change the value of a write in this log, if it has that write.
pub fn forged_records(log: &RecoveredLog, write: u64) -> Option<Vec<Record>> {
    let text = key(write).into_bytes();
    let mut entries = Vec::from_iter(
        log.entries
            .iter()
            .map(|it| (it.log_id.index(), layout::encode(it))),
    );
    let value_in = |bytes: &[u8]| bytes.windows(text.len()).rposition(|it| it == text);
    let mut places = entries.iter().enumerate();
    let (at, offset) = places.find_map(|(at, it)| Some((at, value_in(&it.1)?)))?;
    entries[at].1[offset] = b'W';
    let truncation = Record::TruncateFrom {
        index: entries[at].0,
    };
    let rest = entries
        .drain(at..)
        .map(|(index, payload)| Record::Entry { index, payload });
    Some([truncation].into_iter().chain(rest).collect())
}
