//! Names, connections and tunnels between the machines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metastore_checkers::careless::MACHINES;
use metastore_core::api::join::{Answer, Question};
use metastore_core::member::Input;
use metastore_core::peers::sender::KnownAddress;
use metastore_core::raft::PeerMessage;
use metastore_core::state::cluster::VERSION;
use metastore_core::storage::directories::Directories;

use super::machine::{advertised, machine_at};
use super::process::Role;
use super::{ELECTION_TIMEOUT, Machines};

/// The time that a message takes. It is constant, so that the messages of a connection keep their order.
const LATENCY: Duration = Duration::from_millis(2);

/// Something that arrives at the process with this id on this machine, and is lost if that has ended.
pub(super) struct Event {
    to: (usize, u64),
    what: Arrival,
}

enum Arrival {
    Message(Sender, PeerMessage),
    Undelivered(PeerMessage),
    Question(Call, Arc<Question>),
    Answer(Call, Option<Box<Answer>>),
}

/// What a handshake says.
struct Sender {
    process: u64,
    member: u64,
    directory: u64,
    known: Directories,
}

struct Call {
    from: (usize, u64),
    round: u64,
    url: String,
}

impl Machines<'_> {
    fn post(&mut self, to: (usize, u64), delay: Duration, what: Arrival) {
        let key = (self.now + delay, self.next_number());
        self.events.insert(key, Event { to, what });
    }

    fn process_on(&self, machine: usize) -> Option<(usize, u64)> {
        Some((machine, self.machines[machine].process.as_ref()?.id))
    }

    /// The machine that `from` reaches when it dials a URL.
    fn dial(&self, from: usize, url: &str) -> Option<usize> {
        let (named, network) = (machine_at(url), &self.network);
        let to = network
            .misdirected
            .filter(|it| it.0 == named)
            .map_or(named, |it| it.1);
        let is_open = network.cut_off.contains(&from) == network.cut_off.contains(&to);
        (is_open && network.unresolved != Some(named) && to < MACHINES).then_some(to)
    }

    /// The peer URLs that the member on a machine has for another one.
    fn urls_of(&self, at: usize, id: u64) -> Option<&[String]> {
        let members = &self.machines[at].member()?.published().members;
        members
            .iter()
            .find(|it| it.id == id)
            .map(|it| &*it.peer_urls)
    }

    /// Whether a machine runs the member with this id in the cluster of the one on `from`.
    fn runs(&self, machine: usize, (from, id): (usize, u64)) -> bool {
        let owner = |at: usize| {
            self.machines[at]
                .member()
                .and(self.machines[at].volume.as_ref())
                .map(|it| it.owner)
        };
        let owners = owner(machine).zip(owner(from));
        owners.is_some_and(|(it, own)| it.cluster_id == own.cluster_id && it.member_id == id)
    }

    /// The machine on which `from` finds a member at that member's URLs.
    fn find(&self, from: usize, id: u64) -> Option<usize> {
        let mut reached = self
            .urls_of(from, id)?
            .iter()
            .filter_map(|it| self.dial(from, it));
        reached.find(|it| self.runs(*it, (from, id)))
    }

    /// Whether the member on `receiver` accepts a handshake of the one on `sender`.
    fn accepts(&self, receiver: usize, sender: usize) -> bool {
        let id = self.machines[sender].member().map_or(0, |it| it.id());
        let Some(urls) = self.urls_of(receiver, id) else {
            return true;
        };
        let process = self
            .find(receiver, id)
            .and_then(|it| self.process_on(it))
            .map(|it| it.1);
        let address = KnownAddress {
            urls,
            process,
            is_answering: process.is_some(),
        };
        address
            .check(
                self.process_on(sender).map_or(0, |it| it.1),
                &[advertised(sender, &self.machines[sender].flags)],
            )
            .is_ok()
    }

    /// The machine that gets the messages of `from` for a member: the one at its address, or else one that has dialled in.
    fn route(&self, from: usize, to: u64) -> Option<usize> {
        let own = self.machines[from].member()?.id();
        let has_dialled_in = |it: &usize| {
            self.runs(*it, (from, to))
                && self.find(*it, own) == Some(from)
                && self.accepts(from, *it)
        };
        let found = self
            .find(from, to)
            .or_else(|| (0..MACHINES).find(has_dialled_in))?;
        self.accepts(found, from).then_some(found)
    }

    pub(super) fn send(&mut self, from: usize, to: u64, message: PeerMessage) {
        let machine = &self.machines[from];
        let (Some(process), Some(volume)) = (&machine.process, &machine.volume) else {
            return;
        };
        let Some(receiver) = self.route(from, to).and_then(|it| self.process_on(it)) else {
            return self.post(
                (from, process.id),
                ELECTION_TIMEOUT / 2,
                Arrival::Undelivered(message),
            );
        };
        let sender = Sender {
            process: process.id,
            member: volume.owner.member_id,
            directory: volume.disk.directory_id(),
            known: process.directories.clone(),
        };
        self.post(receiver, LATENCY, Arrival::Message(sender, message));
    }

    pub(super) fn ask(
        &mut self,
        from: usize,
        round: u64,
        urls: BTreeSet<String>,
        question: &Arc<Question>,
    ) {
        let from = self.process_on(from).expect("a process asks");
        for url in urls {
            let (to, delay) = (
                self.dial(from.0, &url).and_then(|it| self.process_on(it)),
                self.call_delay(),
            );
            let call = Call { from, round, url };
            match to {
                Some(to) => self.post(to, delay, Arrival::Question(call, Arc::clone(question))),
                None => self.post(from, delay, Arrival::Answer(call, None)),
            }
        }
    }

    /// Some calls take longer than their round.
    fn call_delay(&mut self) -> Duration {
        let most = if self.rng.permille(20) { 3000 } else { 20 };
        Duration::from_millis(self.rng.between(1, most))
    }

    pub(super) fn deliver(&mut self, Event { to: (at, id), what }: Event) {
        let Some(process) = self.machines[at].process.as_mut().filter(|it| it.id == id) else {
            return;
        };
        match what {
            Arrival::Message(
                Sender {
                    process: sender,
                    member: from,
                    directory,
                    known,
                },
                message,
            ) => {
                if process.greeted_by.insert(sender) {
                    self.handle(
                        at,
                        Input::Handshake {
                            from,
                            directory,
                            known,
                            version: VERSION,
                        },
                    );
                }
                self.handle(
                    at,
                    Input::Peer {
                        from,
                        directory,
                        message,
                    },
                );
            }
            Arrival::Undelivered(message) => {
                let reason = "there is no connection".into();
                self.handle(at, Input::PeerUnreachable { message, reason });
            }
            Arrival::Question(call, question) => {
                let answer = match &mut process.role {
                    Role::Joining(joiner, _) => joiner.answer(&question),
                    Role::Member(member) => member.answer(&question),
                };
                self.handle(at, Input::Question(Question::clone(&question).into()));
                let delay = self.call_delay();
                self.post(call.from, delay, Arrival::Answer(call, Some(answer.into())));
            }
            Arrival::Answer(Call { round, url, .. }, answer) => match &mut process.round {
                Some((current, open, answers)) if *current == round => {
                    answers.extend(answer.map(|it| (url, *it)));
                    *open -= 1;
                    if *open == 0 {
                        self.end_round(at);
                    }
                }
                _ => self.handle(at, Input::Answer { round, url, answer }),
            },
        }
    }
}
