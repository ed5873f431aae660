//! A process, which goes through the same steps as the server: it joins, and then runs its member.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use metastore_checkers::careless::Site;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::join::Answer;
use metastore_core::api::standing::Findings;
use metastore_core::config::{AutoCompaction, MemberConfig, MemberLimits, SurveyConfig};
use metastore_core::member::joiner::{self, Joiner, Owner};
use metastore_core::member::{Input, Member, Output, Report, Stop};
use metastore_core::raft::Force;
use metastore_core::state::cluster::VERSION;
use metastore_core::storage::directories::Directories;

use super::machine::{Volume, advertised, member_list, url};
use super::{ELECTION_TIMEOUT, Machines};

/// The pause between the rounds of a process whose member has not started.
const PAUSE: Duration = Duration::from_millis(250);

/// After this time, a member opens its client port although it is not ready.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// The answers of a round, each with the URL that was dialled.
type Answers = Vec<(String, Answer)>;

pub(super) struct Process {
    pub(super) id: u64,
    pub(super) role: Role,
    pub(super) wakes_at: Option<Duration>,
    /// The number of the round that a joiner is in, the calls that are still open, and the answers.
    pub(super) round: Option<(u64, usize, Answers)>,
    /// The directory ids that its handshakes list, and the processes whose handshake it has received.
    pub(super) directories: Directories,
    pub(super) greeted_by: BTreeSet<u64>,
    pub(super) findings: Arc<Findings>,
    pub(super) serves_clients: bool,
    is_ready: bool,
    began: Duration,
}

pub(super) enum Role {
    /// With the owner of the data that it cannot use.
    Joining(Box<Joiner>, Option<Owner>),
    Member(Box<Member>),
}

impl Machines<'_> {
    /// A process `is_restart` if it has replaced an earlier one by itself.
    pub(super) fn start_process(&mut self, at: usize, is_restart: bool) {
        let machine = &mut self.machines[at];
        let Some(volume) = &mut machine.volume else {
            return self.start_joiner(at, None);
        };
        let flags = &machine.flags;
        if volume.is_retired && !flags.is_manual {
            let former = volume.owner;
            return self.start_joiner(at, Some(former));
        }
        volume.is_retired = false;
        if flags.forces && !is_restart {
            volume.force(&Force {
                member_id: volume.owner.member_id,
                peer_urls: vec![advertised(at, flags)],
                has_given_urls: !flags.omits_url,
            });
        }
        self.start_member(at);
    }

    fn begin(&mut self, at: usize, role: Role) {
        self.machines[at].process = Some(Process {
            id: self.next_number(),
            role,
            wakes_at: Some(self.now),
            round: None,
            directories: Directories::new(),
            greeted_by: BTreeSet::new(),
            findings: Arc::default(),
            serves_clients: false,
            is_ready: false,
            began: self.now,
        });
    }

    fn start_joiner(&mut self, at: usize, former: Option<Owner>) {
        let machine = &mut self.machines[at];
        let id = *machine.joining_id.get_or_insert(self.rng.next_u64());
        let joiner = Joiner::new(
            (machine.flags.name.clone(), id),
            former,
            self.now,
            ELECTION_TIMEOUT,
        );
        self.begin(at, Role::Joining(joiner.into(), former));
    }

    fn start_member(&mut self, at: usize) {
        let volume = self.machines[at].volume.as_mut();
        let recovered = volume.expect("a member has data").disk.open();
        let member = Member::new(
            self.settings(at),
            recovered.expect("an intact disk"),
            self.now,
        );
        self.begin(at, Role::Member(member.expect("an intact disk").into()));
        self.handle(at, Input::Tick);
    }

    fn settings(&mut self, at: usize) -> MemberConfig {
        let (seed, flags) = (self.rng.next_u64(), &self.machines[at].flags);
        let Volume {
            disk,
            owner,
            joined,
            fence,
            ..
        } = self.machines[at]
            .volume
            .as_ref()
            .expect("a member has data");
        let joined = joined.as_ref().filter(|_| disk.found().is_empty);
        let members = |it: Option<&_>| it.cloned().unwrap_or_else(BTreeMap::new);
        MemberConfig {
            directory_id: disk.directory_id(),
            attributes: Some(MemberAttributes {
                member_id: owner.member_id,
                name: flags.name.clone(),
                version: VERSION,
                directory_id: disk.directory_id(),
                member_list: member_list(flags),
                ..MemberAttributes::default()
            }),
            initial_members: members(joined.filter(|it| it.is_initial).map(|it| &it.members)),
            known_members: members(joined.map(|it| &it.members)),
            survey: SurveyConfig {
                cluster_id: owner.cluster_id,
                peer_urls: vec![advertised(at, flags)],
                fence: fence.clone(),
                has_wal_dir: false,
            },
            heartbeat: ELECTION_TIMEOUT / 5,
            election_timeout: ELECTION_TIMEOUT,
            auto_compaction: AutoCompaction::Off,
            auto_promote_learners: false,
            avoids_leadership: false,
            comparison_interval: Some(Duration::from_secs(60)),
            limits: MemberLimits::default(),
            ..self.outer.settings(owner.member_id, 1, seed, false)
        }
    }

    /// Handles the timer of a process.
    pub(super) fn wake(&mut self, at: usize) {
        let (number, machine) = (self.next_number(), &mut self.machines[at]);
        let process = machine.process.as_mut().expect("it has a timer");
        let (question, urls) = match &mut process.role {
            Role::Member(_) => return self.handle(at, Input::Tick),
            _ if process.round.is_some() => return self.end_round(at),
            Role::Joining(joiner, _) => {
                joiner.begin_round(self.now, &member_list(&machine.flags), &[url(at)])
            }
        };
        process.round = Some((number, urls.len(), Vec::new()));
        process.wakes_at = Some(
            self.now
                + if urls.is_empty() {
                    Duration::ZERO
                } else {
                    ELECTION_TIMEOUT
                },
        );
        self.ask(at, number, urls, &question.into());
    }

    pub(super) fn end_round(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let process = machine.process.as_mut().expect("it is in a round");
        let answers = process.round.take().expect("it is in a round").2;
        process.wakes_at = Some(self.now + PAUSE);
        match &mut process.role {
            Role::Joining(joiner, former) => {
                match joiner.end_round(&answers, joiner.needs_backup_check(&answers)) {
                    joiner::Decision::Start(cluster) => {
                        let owner = Owner {
                            cluster_id: cluster.id,
                            member_id: machine.joining_id.take().expect("it has asked with one"),
                        };
                        let words = format!("  machine {at} becomes {owner:x?}");
                        machine.volume = Some(Volume::new(owner, Some(cluster), &mut self.rng));
                        self.tell(words);
                        self.start_member(at);
                    }
                    joiner::Decision::DrawNewId => {
                        machine.joining_id = None;
                        let former = *former;
                        self.start_joiner(at, former);
                    }
                    decision => {
                        _ = self
                            .outer
                            .trace
                            .detail(format_args!("machine {at}: {decision:?}"))
                    }
                }
            }
            Role::Member(_) => unreachable!("the core has the rounds of a member"),
        }
    }

    /// Gives an input to the member on a machine, if there is one, and performs the outputs.
    pub(super) fn handle(&mut self, at: usize, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(Process {
            role: Role::Member(member),
            ..
        }) = &mut self.machines[at].process
        {
            if let Some(output) = member.poll_output() {
                inputs.extend(self.perform(at, output));
            } else if let Some(input) = inputs.pop_front() {
                member.handle(self.now, input);
            } else {
                return self.end_step(at);
            }
        }
    }

    fn end_step(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let member = machine.member().expect("it has made a step");
        let (wakes_at, published) = (member.poll_timeout(), member.published());
        let mut members = published.committed_members.iter();
        let votes = members.any(|it| it.id == member.id() && !it.is_learner && !it.name.is_empty());
        let is_fenced = published.condition.is_fenced;
        let process = machine.process.as_mut().expect("it has made a step");
        process.wakes_at = wakes_at;
        process.serves_clients |=
            is_fenced || votes && (process.is_ready || self.now >= process.began + READY_TIMEOUT);
    }

    fn perform(&mut self, at: usize, output: Output) -> Option<Input> {
        let machine = &mut self.machines[at];
        let (volume, process) = (machine.volume.as_mut()?, machine.process.as_mut()?);
        match output {
            Output::Disk(op) => return volume.disk.perform_at_once(self.now, op),
            Output::Send { to, message } => self.send(at, to, message),
            Output::Ask {
                round,
                urls,
                question,
            } => self.ask(at, round, urls, &question),
            Output::Response {
                token,
                result: Ok(_),
            } => self.acknowledged = self.acknowledged.max(token),
            Output::AttributesPublished => process.is_ready = true,
            Output::Directories(check) => process.directories.clone_from(&check.known),
            Output::Findings(findings) => process.findings = findings,
            Output::Stop(Stop::Fenced(fence)) => {
                volume.fence = Some(Clone::clone(&fence));
                self.tell(format!("  machine {at}: {fence:x?}"));
            }
            Output::Stop(reason @ (Stop::LoadsSnapshot | Stop::Retired)) => {
                volume.is_retired = reason == Stop::Retired;
                machine.end_process();
                self.tell(format!("  machine {at} restarts: {reason:?}"));
                self.start_process(at, true);
            }
            Output::Stop(
                Stop::Removed
                | Stop::Diverged { .. }
                | Stop::Disputed { .. }
                | Stop::LostDirectory { .. },
            ) => {
                machine.end_process();
                self.tell(format!("  machine {at} exits"));
            }
            Output::Report(Report::Corrupt { by_majority, .. }) => self.tell(format!(
                "  machine {at} is corrupt, by majority: {by_majority}"
            )),
            _ => {}
        }
        None
    }
}
