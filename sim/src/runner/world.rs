//! The world, which is everything that a seed decides before the run starts. Each run prints its world first.

use std::fmt;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::faults::schedule::{self, Fault, FaultKind};
use crate::runner::features::OmittedFeatures;
use crate::runner::parameters;
use crate::runner::rng::Rng;
use metastore_checkers::leases::CLOCK_RATE_PPM_MAX;
use metastore_core::config::MemberLimits;

/// The parameters of one run.
#[derive(Debug, Clone, Default)]
pub(crate) struct World {
    /// The seed of all random numbers.
    pub(crate) seed: u64,
    /// Initial voters, from 1 to 7.
    pub(crate) members: u64,
    /// Clients that read and write shared keys.
    pub(crate) key_clients: u64,
    /// Clients that transfer money between accounts.
    pub(crate) transfer_clients: u64,
    /// Clients that hold leases.
    pub(crate) lease_clients: u64,
    /// Clients that change the membership.
    pub(crate) membership_clients: u64,
    /// If not 0, leaders promote the learners that have caught up without a request.
    pub(crate) auto_promote_learners: u64,
    /// Clients that compete for locks.
    pub(crate) lock_clients: u64,
    /// Clients with several watchers on one stream, which start where watches have had bugs.
    pub(crate) watch_resume_clients: u64,
    /// Clients that read from one member only.
    pub(crate) sticky_read_clients: u64,
    /// Clients that send any request as any caller.
    pub(crate) general_clients: u64,
    /// If not 0, nothing is compared with the reference or the contract, and there are no general clients or drills.
    /// Mutants use this to prove that the other checkers find a bug by themselves, as they must on real clusters.
    pub(crate) skips_reference: u64,
    /// The retention of auto compaction. 0 turns it off.
    pub(crate) retention_ms: u64,
    /// The quota of the store in bytes, or `None` for no quota.
    pub(crate) quota_bytes: Option<u64>,
    /// The probability that a member starts with different, higher limits on space, in thousandths.
    pub(crate) other_quota_permille: u64,
    /// The probability that a member starts with the previous release, in thousandths. Unless this is 0, the cluster
    /// initially runs that release.
    pub(crate) older_release_permille: u64,
    /// The number of leases that each client of a lease storm grants and lets expire together.
    pub(crate) lease_storm_size: u64,
    /// The probability, in thousandths, that a key client precedes a request with a transaction that reads a past
    /// revision and writes, or that changes a key twice.
    pub(crate) mixed_txn_permille: u64,
    /// The probability, in thousandths, that a key client precedes a request with a read-only transaction or a filtered
    /// range.
    pub(crate) read_txn_permille: u64,
    /// A compaction keeps at most this many revisions before the newest that its client knows.
    pub(crate) compaction_back_max: u64,
    /// The probability that a watch client reads slowly, in thousandths.
    pub(crate) slow_permille: u64,
    /// The size in bytes from which watch responses are fragmented, for watchers that allow it.
    pub(crate) fragment_bytes: usize,
    /// The longest allowed response time, in worlds without faults.
    pub(crate) latency_max: Option<Duration>,
    /// The maximum number of leader handovers caused by slow disks, in worlds whose disks are all equally slow.
    pub(crate) handovers_max: Option<u64>,
    /// Counts the situation that a scenario is meant to reach. The count is printed with the result.
    pub(crate) coverage: Option<fn(&Cluster) -> u64>,
    /// Clients that watch.
    pub(crate) watch_clients: u64,
    /// Keys that key clients share.
    pub(crate) keys: u64,
    /// The duration of the fault phase.
    pub(crate) fault_phase: Duration,
    /// The longest pause of a client between two requests.
    pub(crate) pause_ms_max: u64,
    /// The probability that a client stalls for seconds between two requests, in thousandths.
    pub(crate) stall_permille: u64,
    /// The longest fsync of a WAL batch. The shortest takes 1 ms, which is the resolution of the runtime's timers.
    pub(crate) sync_ms_max: u64,
    /// The probability of a crash at each disk write, in thousandths.
    pub(crate) crash_permille: u64,
    /// The probability of a crash during a start, in thousandths.
    pub(crate) start_crash_permille: u64,
    /// The probability that a member gets a hint when another one crashes, in thousandths.
    pub(crate) crash_hint_permille: u64,
    /// The longest time between two false hints of a crash. With 0 there are none.
    pub(crate) false_hint_ms: u64,
    /// The probability that a process which starts in the fault phase avoids leadership, in thousandths.
    pub(crate) avoider_permille: u64,
    /// The longest time that a member stays down.
    pub(crate) down_ms_max: u64,
    /// The longest latency of a message on a normal link. The shortest is 1 ms, and a slow link takes ten times as
    /// long.
    pub(crate) message_ms_max: u64,
    /// The probability that a message is lost, in thousandths.
    pub(crate) loss_permille: u64,
    /// The probability that a message is duplicated, in thousandths.
    pub(crate) duplicate_permille: u64,
    /// Whether messages are lost silently. Otherwise a loss breaks the connection, as a transport would.
    pub(crate) silent_loss: bool,
    /// If not 0, messages pass through the server's queues and framing, over ordered streams.
    pub(crate) connections: u64,
    /// The number of restarts on a disk outside the cluster. See `cluster/disk/restarts.rs`.
    pub(crate) disk_restarts: u64,
    /// The size of a WAL segment.
    pub(crate) segment_bytes: usize,
    /// The number of WAL bytes after which a checkpoint is written.
    pub(crate) checkpoint_wal_bytes: u64,
    /// Entries between snapshots in memory.
    pub(crate) snapshot_entries: u64,
    /// Entries that are kept in memory behind a snapshot.
    pub(crate) catch_up_entries: u64,
    /// The seed for lowering the members' limits, which are constants on a server. 0 keeps the server's values.
    pub(crate) size_seed: u64,
    /// The seed for lowering the sizes that are not part of a member's configuration. 0 keeps the server's values.
    pub(crate) constants_seed: u64,
    /// The seed for the budgets for values, which are down to zero. If it is odd, value files rot. 0 keeps all in memory.
    pub(crate) values_seed: u64,
    /// The seed for the drills with distant links, narrow links and shared disks. They need fast links, and 0 omits them.
    pub(crate) network_seed: u64,
    /// The election timeout. The heartbeat interval is a tenth of it.
    pub(crate) election_ms: u64,
    /// The scheduled faults.
    pub(crate) schedule: Vec<Fault>,
    /// The maximum clock drift, in parts per million.
    pub(crate) clock_rate_ppm_max: u64,
    /// The probability of a fault in a dangerous window, such as the transfer of a snapshot, in thousandths.
    pub(crate) targeted_fault_permille: u64,
    /// How long one disk hangs in the recovery phase. It is 0 unless links and disks are fast.
    pub(crate) hung_disk_ms: u64,
    /// The probability of three simultaneous faults after a member has entered a new state, in thousandths.
    pub(crate) coincidence_permille: u64,
    /// Clients that take backups and restore them.
    pub(crate) backup_clients: u64,
    /// If not 0, the final phase checks the cluster's costs. This applies only to worlds with fast links.
    pub(crate) measures_costs: u64,
    /// If not 0, the final phase performs routine tasks that must succeed. This applies only to worlds with fast links.
    pub(crate) drills: u64,
    /// If not 0, the state of one member is corrupted in the final phase.
    pub(crate) corrupt_members: u64,
    /// If not 0, one member loses its disk in the final phase.
    pub(crate) wiped_members: u64,
    /// If not 0, the disks and the memory of single members have faults, and the final phase has so many drills with them.
    pub(crate) machine_faults: u64,
    /// The number of drills in which one member is sick beside a client like etcd's Go client. They need fast links.
    pub(crate) sick_members: u64,
    /// The number of changes that a second cluster, in the state `auto`, goes through in the final phase.
    pub(crate) managed_changes: u64,
    /// If not 0, the run consists only of a careless operator who makes this many mistakes. It is never drawn.
    pub(crate) careless_mistakes: u64,
    /// The features that this seed omits.
    pub(crate) omitted: OmittedFeatures,
    /// The minimum duration of the run, which repeats rounds until it is reached. Zero means one round.
    pub(crate) duration: Duration,
    /// The numbers of the scheduled faults to skip, including those of later rounds.
    pub(crate) without: Vec<u64>,
    /// Whether the membership never changes.
    pub(crate) fixed: bool,
    /// See [`Options::counts`].
    pub(crate) counts: bool,
}

/// Command-line options that override parts of the world that the seed generates.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct Options {
    /// Lose messages without breaking the connection, so that the sender is not told.
    #[arg(long)]
    pub(crate) silent_loss: bool,
    /// Keep the membership fixed.
    #[arg(long)]
    pub(crate) fixed: bool,
    /// The number of initial members.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=9))]
    pub(crate) members: Option<u64>,
    /// Skip the scheduled faults with these numbers.
    #[arg(long, value_name = "N,…", value_delimiter = ',', action = clap::ArgAction::Set)]
    pub(crate) without: Vec<u64>,
    /// Override parameters of the world.
    #[arg(long, value_name = "NAME=N,…", value_delimiter = ',', action = clap::ArgAction::Set)]
    #[arg(value_parser = parameters::parse)]
    pub(crate) set: Vec<(&'static str, u64)>,
    /// Repeat the fault and recovery phases for N hours of virtual time. By default they run once.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=HOURS_MAX))]
    pub(crate) hours: Option<u64>,
    /// Generates the simpler worlds in which most scenarios were found, without the rarer faults and without omissions.
    #[arg(skip)]
    pub(crate) plain: bool,
    /// Print how often each situation occurred. This does not affect the run.
    #[arg(long)]
    pub(crate) counts: bool,
}

/// A run of this length still fits into a night.
const HOURS_MAX: u64 = 1000;

impl Options {
    /// The command-line arguments that reproduce these options.
    pub(crate) fn words(&self) -> Vec<String> {
        let mut words = Vec::new();
        if self.silent_loss {
            words.push("--silent-loss".to_owned());
        }
        if self.fixed {
            words.push("--fixed".to_owned());
        }
        if let Some(members) = self.members {
            words.extend(["--members".to_owned(), members.to_string()]);
        }
        if let Some(hours) = self.hours {
            words.extend(["--hours".to_owned(), hours.to_string()]);
        }
        if !self.without.is_empty() {
            let numbers: Vec<String> = self.without.iter().map(u64::to_string).collect();
            words.extend(["--without".to_owned(), numbers.join(",")]);
        }
        if !self.set.is_empty() {
            let set = self
                .set
                .iter()
                .map(|(name, value)| format!("{name}={value}"));
            let set: Vec<String> = set.collect();
            words.extend(["--set".to_owned(), set.join(",")]);
        }
        words
    }
}

impl World {
    /// Generates the world for a seed. Parts that have their own random stream do not affect the rest of the world.
    pub(crate) fn draw(seed: u64, options: &Options) -> Self {
        let mut rng = Rng::new(seed, "world");
        let members = first_members(seed, [1, 3, 3, 5][rng.index(4)], options);
        let fault_phase = Duration::from_secs(rng.between(15, 40));
        let membership_clients = membership_clients(seed, options.fixed);
        let (start_crash_permille, stall_permille) = start_crashes_and_stalls(seed);
        let seats = seats(members, membership_clients);
        let schedule = schedule::draw(seed, seats, fault_phase, [0, 3, 8, 16][rng.index(4)]);
        Self {
            seed,
            members,
            key_clients: rng.between(1, 6),
            transfer_clients: rng.between(0, 2),
            lease_clients: rng.between(0, 2),
            membership_clients,
            compaction_back_max: 50,
            slow_permille: 200,
            fragment_bytes: 4096,
            watch_clients: rng.between(0, 3),
            keys: rng.between(2, 10),
            fault_phase,
            pause_ms_max: [20, 100, 400][rng.index(3)],
            stall_permille,
            sync_ms_max: [1, 4, 25][rng.index(3)],
            crash_permille: [0, 2, 5, 15][rng.index(4)],
            start_crash_permille,
            down_ms_max: [20, 500, 3000][rng.index(3)],
            message_ms_max: [1, 5, 40][rng.index(3)],
            loss_permille: [0, 5, 30][rng.index(3)],
            duplicate_permille: [0, 5, 50][rng.index(3)],
            silent_loss: rng.permille(300) || options.silent_loss,
            segment_bytes: [2048, 8192, 65_536][rng.index(3)],
            checkpoint_wal_bytes: [4096, 16_384, 131_072][rng.index(3)],
            snapshot_entries: [20, 100, 1000][rng.index(3)],
            catch_up_entries: [5, 50][rng.index(2)],
            election_ms: ELECTION_MS,
            schedule,
            counts: options.counts,
            clock_rate_ppm_max: CLOCK_RATE_PPM_MAX,
            duration: Duration::from_secs(3600 * options.hours.unwrap_or(0)),
            without: options.without.clone(),
            fixed: options.fixed,
            // What `completed` draws, or only scenarios set.
            ..Self::default()
        }
        .completed(seats, options)
    }

    /// With the rarer clients and faults, and with what the command line sets.
    fn completed(mut self, seats: u64, options: &Options) -> Self {
        self.schedule
            .retain(|fault| !options.without.contains(&fault.number));
        if !options.plain {
            self.draw_more_clients();
            self.draw_more_faults(seats, options);
        }
        parameters::with_parameters(self, &options.set)
    }

    /// Draws the clients that few worlds have, and the quota.
    fn draw_more_clients(&mut self) {
        let mut more = Rng::new(self.seed, "claims, followers and a quota");
        self.lock_clients = [0, 0, 0, 3][more.index(4)];
        self.sticky_read_clients = [0, 0, 1][more.index(3)];
        self.watch_resume_clients = [0, 0, 1][more.index(3)];
        self.quota_bytes = [None, None, None, Some(40_000), Some(15_000)][more.index(5)];
        let mut general = Rng::new(self.seed, "general workload");
        self.general_clients = [0, 0, 2, 2, 3][general.index(5)];
        if self.general_clients > 0 {
            self.key_clients /= 3;
        }
        self.retention_ms = general.between(300, 1500) * u64::from(general.permille(120));
        let mut streams = Rng::new(self.seed, "shared streams");
        self.watch_resume_clients += u64::from(streams.permille(250));
        self.fragment_bytes = [64, 300, 4096][streams.index(3)];
        self.slow_permille = [200, 600][streams.index(2)];
        self.backup_clients = Rng::new(self.seed, "alarms and backups")
            .permille(300)
            .into();
        self.auto_promote_learners = Rng::new(self.seed, "promotions").permille(250).into();
        self.avoider_permille = [0, 0, 0, 400][Rng::new(self.seed, "avoiders").index(4)];
        let mut starts = Rng::new(self.seed, "flags and releases");
        self.other_quota_permille = [0, 300, 800][starts.index(3)];
        self.older_release_permille = [0, 0, 0, 0, 0, 0, 200, 500][starts.index(8)];
        self.mixed_txn_permille = 30;
        self.read_txn_permille = 40;
    }

    /// Draws the rarer faults, and removes what this seed omits.
    fn draw_more_faults(&mut self, seats: u64, options: &Options) {
        let mut rare = Rng::new(self.seed, "clocks and moments");
        self.clock_rate_ppm_max = match rare.index(8) {
            0 => 20_000,
            1 => 100_000,
            _ => CLOCK_RATE_PPM_MAX,
        };
        self.targeted_fault_permille = [0, 0, 100, 400][rare.index(4)];
        self.coincidence_permille = [0, 0, 100, 700][rare.index(4)];
        self.omitted = OmittedFeatures::draw(self.seed);
        self.connections = Rng::new(self.seed, "connections").permille(250).into();
        self.disk_restarts = 500 * u64::from(Rng::new(self.seed, "restarts").permille(200));
        let mut hints = Rng::new(self.seed, "crash hints");
        self.crash_hint_permille = [0, 0, 700, 1000][hints.index(4)];
        self.false_hint_ms = [0, 0, 0, 0, 500, 4000][hints.index(6)];
        let mut small = Rng::new(self.seed, "smallness");
        self.size_seed = small.between(1, 1_000_000) * u64::from(small.permille(500));
        let mut constants = Rng::new(self.seed, "constants");
        self.constants_seed = constants.between(1, 1_000_000) * u64::from(constants.permille(500));
        let mut values = Rng::new(self.seed, "values");
        self.values_seed = values.between(1, 1_000_000) * u64::from(values.permille(400));
        let mut haste = Rng::new(self.seed, "election timeout");
        // Only where round trips take far less, even on slow links.
        self.election_ms = match (self.message_ms_max, haste.index(8)) {
            (0..=5, 0) => 300,
            (0..=5, 1) => 500,
            _ => ELECTION_MS,
        };
        let is_fast = self.message_ms_max == 1 && self.election_ms == ELECTION_MS;
        let mut hung = Rng::new(self.seed, "a hung disk");
        self.hung_disk_ms = [2500, 5000][hung.index(2)] * u64::from(is_fast);
        let mut last = Rng::new(self.seed, "final phase");
        self.corrupt_members = last.permille(300).into();
        self.measures_costs =
            (last.permille(700) && self.message_ms_max == 1 && self.retention_ms == 0).into();
        self.drills = (self.message_ms_max == 1).into();
        self.network_seed =
            last.between(1, 1_000_000) * u64::from(self.message_ms_max == 1 && last.permille(600));
        self.wiped_members = Rng::new(self.seed, "wipes").permille(200).into();
        self.machine_faults = 2 * u64::from(Rng::new(self.seed, "machines").permille(250));
        self.sick_members =
            2 * u64::from(self.message_ms_max == 1 && Rng::new(self.seed, "sick").permille(500));
        self.managed_changes = 4 * u64::from(Rng::new(self.seed, "managed").permille(150));
        let scheduled = self.schedule.last().map_or(0, |fault| fault.number);
        let scheduled = scheduled.max(SCHEDULED_MAX);
        let more = schedule::draw_more(self.seed, seats, self.fault_phase, scheduled);
        let more = more.into_iter().filter(|fault| {
            let unwanted = options.without.contains(&fault.number);
            !unwanted && self.allows(fault)
        });
        self.schedule.extend(more.collect::<Vec<_>>());
        self.omitted.clone().apply(self);
    }

    /// Whether this world allows a fault.
    pub(crate) fn allows(&self, fault: &Fault) -> bool {
        let replaces = matches!(fault.kind, FaultKind::BitRot(_) | FaultKind::LostFiles(_));
        let unwanted = replaces && self.fixed;
        !unwanted && !self.omitted.holds(fault.kind.feature())
    }

    /// The members' limits. Each is either the server's constant, or so small that the little data in a world exceeds
    /// it.
    pub(crate) fn limits(&self) -> MemberLimits {
        let usual = MemberLimits::default();
        if self.size_seed == 0 {
            return usual;
        }
        let mut rng = Rng::new(self.size_seed, "sizes");
        let mut draw = |usual: usize, small: [usize; 3]| match rng.index(6) {
            place @ 0..3 => small[place],
            _ => usual,
        };
        MemberLimits {
            proposals_max: draw(usual.proposals_max, [3, 5, 10]),
            reads_max: draw(usual.reads_max, [1, 3, 10]),
            compaction_entries: draw(256, [1, 8, 32]) as u64,
            log_bytes_max: draw(usual.log_bytes_max, [2_000, 8_000, 32_000]),
            log_bytes_kept: draw(usual.log_bytes_kept, [0, 1_000, 4_000]),
            log_bytes_held_max: draw(usual.log_bytes_held_max, [4_000, 16_000, 64_000]),
            log_bytes_step: draw(usual.log_bytes_step, [500, 2_000, 8_000]),
            // If an append held only an entry or two, a slow link would need minutes to catch up.
            read_bytes: draw(usual.read_bytes, [1_000, 4_000, 16_000]),
            append_bytes: draw(usual.append_bytes, [2_000, 8_000, 32_000]),
            message_bytes: draw(usual.message_bytes, [1, 300, 2_000]),
            chunk_bytes: draw(usual.chunk_bytes, [100, 500, 2_000]),
            compaction_changes: draw(usual.compaction_changes, [1, 4, 16]),
            lease_revokes: draw(usual.lease_revokes, [1, 2, 4]),
            lease_checks: draw(usual.lease_checks, [1, 2, 4]),
            transfer_entries: draw(1_000, [0, 2, 20]) as u64,
            transfer_bytes: draw(usual.transfer_bytes, [1, 500, 4_000]),
            apply_work: draw(1 << 18, [64, 320, 1_280]) as u64,
            apply_pause: Duration::from_micros(draw(100, [200, 1_000, 3_000]) as u64),
            log_bytes_on_disk_max: draw(usual.log_bytes_on_disk_max, [0, 0, 10_000]),
        }
    }

    /// The time between two heartbeats.
    pub(crate) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.election_ms / 10)
    }

    /// Whether messages are encoded and decoded, as between servers. This takes time, so few worlds do it.
    pub(crate) fn encodes_messages(&self) -> bool {
        self.size_seed > 0 && self.size_seed.is_multiple_of(7)
    }

    /// Entries after which a member writes a checkpoint, as with `--snapshot-count`.
    pub(crate) fn checkpoint_entries(&self) -> Option<u64> {
        let mut rng = Rng::new(self.size_seed, "checkpoint entries");
        let drawn = [None, None, None, Some(10), Some(100)][rng.index(5)];
        drawn.filter(|_| self.size_seed > 0)
    }

    /// Whether the membership can change, even if only to replace a node.
    pub(crate) fn membership_changes(&self) -> bool {
        let rots =
            |fault: &Fault| matches!(fault.kind, FaultKind::BitRot(_) | FaultKind::LostFiles(_));
        let later = !self.fixed && !self.duration.is_zero();
        self.membership_clients > 0 || later || self.schedule.iter().any(rots)
    }
}

/// The positions that a schedule names.
fn seats(members: u64, membership_clients: u64) -> u64 {
    match membership_clients {
        0 => members,
        _ => members.max(SEATS),
    }
}

fn start_crashes_and_stalls(seed: u64) -> (u64, u64) {
    let mut rng = Rng::new(seed, "starts and standstills");
    ([0, 50, 300][rng.index(3)], [0, 5, 30][rng.index(3)])
}

/// Three in four worlds have clients that change the membership.
fn membership_clients(seed: u64, fixed: bool) -> u64 {
    let mut rng = Rng::new(seed, "changes of the membership");
    [0, 1, 1, 2][rng.index(4)] * u64::from(!fixed)
}

/// Most worlds start with one, three or five voters, the others with any other number.
fn first_members(seed: u64, drawn: u64, options: &Options) -> u64 {
    let mut rng = Rng::new(seed, "members");
    let drawn = match rng.permille(250) && !options.plain {
        true => [2, 4, 6, 7][rng.index(4)],
        false => drawn,
    };
    options.members.unwrap_or(drawn)
}

/// The default election timeout of a server.
const ELECTION_MS: u64 = 1000;
/// The first part of the schedule has numbers up to this.
const SCHEDULED_MAX: u64 = 16;
/// Positions in the schedule of a world whose membership changes. There may be fewer members, and more.
const SEATS: u64 = 5;

impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "world seed={}", self.seed)?;
        for parameter in &parameters::ALL {
            match (parameter.get)(self) {
                0 => {}
                value => write!(f, " {}={value}", parameter.name)?,
            }
        }
        write!(f, " omitted={}", self.omitted)?;
        self.schedule
            .iter()
            .try_for_each(|fault| write!(f, "\n  {fault}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::parameters;

    /// Lists the fields of a world. A field that is missing here does not compile.
    macro_rules! numbers {
        ($world:expr, $($number:ident)*; beside $($other:ident)*) => {{
            let World { $($number: _,)* $($other: _,)* } = $world;
            [$(stringify!($number)),*]
        }};
    }

    #[test]
    fn every_parameter_of_a_world_can_be_set_and_is_fixed_in_scenarios() {
        let world = World::draw(1, &Options::default());
        let mut numbers = numbers!(world,
            members key_clients transfer_clients lease_clients membership_clients lock_clients watch_resume_clients sticky_read_clients general_clients skips_reference retention_ms watch_clients quota_bytes
            lease_storm_size mixed_txn_permille read_txn_permille compaction_back_max slow_permille keys fault_phase pause_ms_max
            values_seed network_seed
            stall_permille sync_ms_max crash_permille start_crash_permille down_ms_max message_ms_max
            loss_permille duplicate_permille silent_loss connections disk_restarts segment_bytes checkpoint_wal_bytes snapshot_entries
            catch_up_entries clock_rate_ppm_max targeted_fault_permille fragment_bytes size_seed constants_seed election_ms hung_disk_ms coincidence_permille backup_clients
            other_quota_permille older_release_permille measures_costs drills corrupt_members wiped_members machine_faults sick_members managed_changes careless_mistakes auto_promote_learners
            crash_hint_permille false_hint_ms avoider_permille;
            beside seed coverage schedule omitted duration without fixed counts latency_max handovers_max
        );
        let mut known: Vec<&str> = parameters::ALL
            .iter()
            .map(|parameter| parameter.name)
            .collect();
        numbers.sort_unstable();
        known.sort_unstable();
        assert_eq!(known, numbers);
    }
}
