//! A machine that always runs the same command line with `--initial-cluster-state auto`, as the server drives it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use metastore_core::api::join::{Answer, ClusterDescription, Question};
use metastore_core::member::Input;
use metastore_core::member::joiner::{Decision, Joiner, Owner};

use super::{Fleet, MACHINES};
use crate::cluster::ManagedStart;
use crate::cluster::channel::Channel;
use crate::cluster::driver::Call;
use crate::cluster::nodes::NodeState;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// Machine 3 has the member ids 13, 23, 33 and so on.
const ID_STEP: u64 = 10;
const IDS_MAX: u64 = 50;

#[derive(Default)]
pub(super) struct Machine {
    number: u64,
    pub(super) is_on: Cell<bool>,
    list: RefCell<String>,
    pub(super) owner: Cell<Option<Owner>>,
    joining_id: Cell<u64>,
    joiner: RefCell<Option<Joiner>>,
}

/// The list of the first `size` machines. The name of each is also its peer URL.
pub(super) fn list(size: usize) -> String {
    Vec::from_iter((0..size).map(|it| format!("n{it}=n{it}"))).join(",")
}

impl Machine {
    pub(super) fn all() -> [Self; MACHINES] {
        std::array::from_fn(|at| Self {
            number: at as u64,
            joining_id: (at as u64 + ID_STEP).into(),
            ..Self::default()
        })
    }

    fn name(&self) -> String {
        format!("n{}", self.number)
    }

    /// The member on its disk, or 0.
    pub(super) fn id(&self) -> u64 {
        self.owner.get().map_or(0, |it| it.member_id)
    }

    /// Every id that it may ever have, for partitions.
    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        (0..IDS_MAX).map(|it| it * ID_STEP + self.number)
    }

    pub(super) fn set_list(&self, fleet: &Fleet, size: usize) {
        self.list.replace(list(size));
        if let Some(start) = fleet.cluster.managed.borrow_mut().get_mut(&self.id()) {
            start.list = list(size);
        }
        if let Some(process) = fleet.cluster.process(self.id()) {
            process
                .inbox
                .push(Call::Disk(Input::MemberList(list(size))));
        }
    }

    /// Kills its process. It starts again by itself while the machine is on.
    pub(super) fn kill(&self, fleet: &Fleet) {
        self.joiner.take();
        fleet.cluster.power_off(self.id());
    }

    pub(super) fn lose_disk(&self, fleet: &Fleet) {
        fleet.tell(format_args!("{} loses its disk", self.name()));
        if let Some(owner) = self.owner.take() {
            fleet.cluster.destroy(owner.member_id);
        }
        self.draw_id();
    }

    fn draw_id(&self) {
        self.joiner.take();
        self.joining_id.update(|it| it + ID_STEP);
    }

    pub(super) async fn run(&self, fleet: &Rc<Fleet>) {
        while !fleet.has_ended.get() {
            let state = fleet.cluster.nodes.borrow().state(self.id());
            match self.owner.get() {
                _ if !self.is_on.get() => self.kill(fleet),
                Some(owner) if state == Some(NodeState::InService) => {
                    self.serve(fleet, owner).await
                }
                former => self.join(fleet, former, state).await,
            }
            fleet.pause(300).await;
        }
    }

    /// Keeps the member running, and makes the calls of its survey.
    async fn serve(&self, fleet: &Rc<Fleet>, owner: Owner) {
        fleet.cluster.start(owner.member_id);
        if let Some(process) = fleet.cluster.process(owner.member_id)
            && let Some((round, urls, question)) = process.survey_round.take()
        {
            for (url, answer) in self.ask_all(fleet, (question, urls)).await {
                let answer = Some(answer.into());
                process
                    .inbox
                    .push(Call::Disk(Input::Answer { round, url, answer }));
            }
        }
    }

    async fn join(&self, fleet: &Rc<Fleet>, former: Option<Owner>, state: Option<NodeState>) {
        if state == Some(NodeState::Destroyed) {
            fleet.outer.sometimes.saw(Situation::ManagedDiskDamaged);
            if !fleet
                .cluster
                .disk(self.id())
                .borrow()
                .found()
                .has_confirmed_damage
            {
                fleet.fail(format!("m{} does not recognize its damage", self.id()));
            }
        }
        let timeout = Duration::from_millis(fleet.cluster.world.election_ms);
        let new = || Joiner::new((self.name(), self.joining_id.get()), former, now(), timeout);
        let question = self
            .joiner
            .borrow_mut()
            .get_or_insert_with(new)
            .begin_round(now(), &self.list.borrow(), &[self.name()]);
        let responses = self.ask_all(fleet, question).await;
        let end = |it: &mut Joiner| {
            it.end_round(
                &responses,
                it.needs_backup_check(&responses) && !fleet.has_backups.get(),
            )
        };
        let decision = self.joiner.borrow_mut().as_mut().map(end);
        fleet
            .cluster
            .trace
            .detail(format_args!("{} decides {decision:?}", self.name()));
        match decision {
            Some(Decision::Start(joined)) => self.start(fleet, joined),
            Some(Decision::DrawNewId) => self.draw_id(),
            _ => {}
        }
    }

    fn start(&self, fleet: &Fleet, joined: ClusterDescription) {
        let (name, member_id) = (self.name(), self.joining_id.get());
        fleet.tell(format_args!("{name} becomes m{member_id} of {joined:?}"));
        if let Err(why) = fleet.check_start(self, &joined) {
            return fleet.fail(format!("{name} {why}"));
        }
        if let Some(former) = self.owner.replace(Some(Owner {
            cluster_id: joined.id,
            member_id,
        })) {
            fleet.outer.sometimes.saw(Situation::ManagedRejoined);
            fleet.cluster.destroy(former.member_id);
        }
        self.draw_id();
        let start = ManagedStart {
            name,
            list: self.list.borrow().clone(),
            joined,
        };
        fleet.cluster.managed.borrow_mut().insert(member_id, start);
        fleet.cluster.add_node(member_id);
    }

    /// During faults, a name may resolve late or to another machine. A request may outlive its round and its sender.
    async fn ask_all(
        &self,
        fleet: &Rc<Fleet>,
        (request, urls): (Question, BTreeSet<String>),
    ) -> Vec<(String, Answer)> {
        let (results, from) = (Channel::new(), self.number);
        for url in &urls {
            let (fleet, request, results) = (Rc::clone(fleet), request.clone(), results.clone());
            let to = fleet
                .machines
                .iter()
                .position(|it| it.name() == *url)
                .expect("it is listed");
            let url = url.clone();
            spawn_local(async move {
                let to = &fleet.machines[if fleet.is_unlucky() {
                    fleet.draw(MACHINES)
                } else {
                    to
                }];
                let delay = || fleet.pause(if fleet.is_unlucky() { 4000 } else { 20 });
                delay().await;
                let is_open = fleet.cluster.network.borrow().is_open((from, to.number));
                let response = if is_open {
                    to.answer(&fleet, request).await
                } else {
                    None
                };
                delay().await;
                results.push(response.map(|it| (url, it)));
            });
        }
        let (mut responses, deadline) = (Vec::new(), now() + Duration::from_secs(2));
        for _ in &urls {
            responses.extend(results.recv_until(Some(deadline)).await.flatten());
        }
        responses
    }

    async fn answer(&self, fleet: &Fleet, request: Question) -> Option<Answer> {
        if let Some(joiner) = &mut *self.joiner.borrow_mut() {
            return Some(joiner.answer(&request));
        }
        let (owner, response) = (self.owner.get()?, Channel::new());
        let call = Call::Question(request.into(), response.clone());
        fleet.cluster.process(owner.member_id)?.inbox.push(call);
        response
            .recv_until(Some(now() + Duration::from_secs(1)))
            .await
    }
}
