//! The network model, which decides how long a message takes, and whether it is lost or duplicated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use metastore_core::raft::PeerMessage;

use crate::runner::rng::Rng;
use crate::runner::trace::now;
use crate::runner::world::World;

/// The ids of a sender and a receiver.
pub(crate) type Route = (u64, u64);

/// All links between members.
pub(crate) struct Network {
    seed: u64,
    rng: Rng,
    links: BTreeMap<Route, Link>,
    /// Groups that are cut off from all other members, also from members that are added later.
    splits: Vec<BTreeSet<u64>>,
    message_ms_max: u64,
    loss_permille: u64,
    duplicate_permille: u64,
    /// The delay that is added to every link.
    pub(crate) distance: Duration,
    /// A member, and the bytes per second of the streams from and to it.
    pub(crate) bottleneck: Option<(u64, u64)>,
    /// A member that can open connections, but cannot be dialled.
    pub(crate) undialled: Option<u64>,
    /// The highest number of a snapshot chunk that each member was sent.
    pub(crate) furthest_chunks: BTreeMap<u64, Option<u64>>,
}

/// The link from one member to another.
#[derive(Default)]
struct Link {
    way_ms_max: u64,
    /// When the bytes that are queued at its bottleneck have passed.
    busy_until: Duration,
    /// The messages so far.
    sent: u64,
    /// Faults that cut it. It is open if there is none.
    cuts: u64,
    /// Faults that hold back its messages.
    holds: u64,
    /// Held messages, with the incarnation of the receiver when they arrived.
    held: Vec<(u32, PeerMessage)>,
    /// Recent messages, with the time when they were sent.
    recent: VecDeque<(Duration, PeerMessage)>,
}

/// What happens to a message when it arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Arrival {
    Open,
    Cut,
    HeldBack,
}

impl Network {
    /// Creates the links between the initial members. Other links are created on demand.
    pub(crate) fn new(world: &World) -> Self {
        let mut rng = Rng::new(world.seed, "network");
        let mut links = BTreeMap::new();
        for from in 1..=world.members {
            for to in (1..=world.members).filter(|to| *to != from) {
                links.insert((from, to), Link::draw(&mut rng, world.message_ms_max));
            }
        }
        Self {
            seed: world.seed,
            rng,
            links,
            splits: Vec::new(),
            distance: Duration::ZERO,
            bottleneck: None,
            undialled: None,
            furthest_chunks: BTreeMap::new(),
            message_ms_max: world.message_ms_max,
            loss_permille: world.loss_permille,
            duplicate_permille: world.duplicate_permille,
        }
    }

    /// Accepts a message. Returns the latency of each copy, and whether that copy is lost.
    pub(crate) fn send(&mut self, route: Route, message: &PeerMessage) -> Vec<(Duration, bool)> {
        let (lost, twice) = (self.loss_permille, self.duplicate_permille);
        let link = self.link(route);
        let now = now();
        link.recent.push_back((now, message.clone()));
        let old = now.saturating_sub(CALL_TIME_MAX);
        while link.recent.front().is_some_and(|(sent, _)| *sent < old) {
            link.recent.pop_front();
        }
        let most = link.way_ms_max;
        let distance = self.distance;
        let takes = |rng: &mut Rng| distance + Duration::from_millis(rng.between(1, most));
        let mut copies = vec![(takes(&mut self.rng), self.rng.permille(lost))];
        if self.rng.permille(twice) {
            copies.push((takes(&mut self.rng) * 3, false));
        } else if !message.parts().is_empty() && self.rng.permille(4 * twice) {
            // Forwarded requests are retried after pauses of up to 100 ms. A copy this late meets a later attempt.
            copies.push((Duration::from_millis(self.rng.between(5, 200)), false));
        }
        copies
    }

    /// How long the next bytes of a stream take.
    pub(crate) fn latency(&mut self, route: Route) -> Duration {
        let most = self.link(route).way_ms_max;
        self.distance + Duration::from_millis(self.rng.between(1, most))
    }

    /// The bytes per second of a link, if they are limited.
    pub(crate) fn bandwidth(&self, route: Route) -> Option<u64> {
        self.bottleneck
            .filter(|(id, _)| [route.0, route.1].contains(id))
            .map(|it| it.1)
    }

    /// Queues a packet at the bottleneck of a link, which its streams share. Returns how long it takes to pass.
    pub(crate) fn transmit(&mut self, route: Route, bytes: usize) -> Duration {
        let micros = self
            .bandwidth(route)
            .map_or(0, |rate| bytes as u64 * 1_000_000 / rate);
        let link = self.link(route);
        link.busy_until = link.busy_until.max(now()) + Duration::from_micros(micros);
        link.busy_until - now()
    }

    /// Draws whether a stream breaks at its next frame, and whether its sender replaces it although it still works.
    pub(crate) fn draw_stream_faults(&mut self) -> (bool, bool) {
        // Each of these faults affects all frames in transit, so the rates are reduced to a quarter.
        let mut draw = |permille: u64| self.rng.permille(permille.div_ceil(4));
        (draw(self.loss_permille), draw(self.duplicate_permille))
    }

    /// Whether a fault holds back the messages of this link.
    pub(crate) fn is_held(&self, route: Route) -> bool {
        self.links.get(&route).is_some_and(|link| link.holds > 0)
    }

    /// Counts a message.
    pub(crate) fn count(&mut self, route: Route) {
        self.link(route).sent += 1;
    }

    /// The number of messages that a link has accepted.
    pub(crate) fn sent(&self, route: Route) -> u64 {
        self.links.get(&route).map_or(0, |link| link.sent)
    }

    /// What happens to a message when it arrives.
    pub(crate) fn arrive(
        &mut self,
        route: Route,
        message: &PeerMessage,
        incarnation: u32,
    ) -> Arrival {
        if !self.is_open(route) {
            return Arrival::Cut;
        }
        let link = self.link(route);
        if link.holds > 0 {
            link.held.push((incarnation, message.clone()));
            return Arrival::HeldBack;
        }
        Arrival::Open
    }

    /// Adds a fault that cuts this link. Returns whether the link was open before.
    pub(crate) fn cut(&mut self, route: Route) -> bool {
        let was_open = self.is_open(route);
        self.link(route).cuts += 1;
        was_open
    }

    /// Whether no fault cuts this link.
    pub(crate) fn is_open(&self, route: Route) -> bool {
        let apart = |side: &BTreeSet<u64>| side.contains(&route.0) != side.contains(&route.1);
        self.links.get(&route).is_none_or(|link| link.cuts == 0) && !self.splits.iter().any(apart)
    }

    /// Cuts these members off from all others.
    pub(crate) fn split(&mut self, side: BTreeSet<u64>) {
        self.splits.push(side);
    }

    /// Ends a partition that [`Network::split`] started.
    pub(crate) fn end_split(&mut self, side: &BTreeSet<u64>) {
        let place = self.splits.iter().position(|split| split == side);
        place.map(|place| self.splits.swap_remove(place));
    }

    /// Removes one of the faults that cut this link.
    pub(crate) fn repair(&mut self, route: Route) {
        if let Some(link) = self.links.get_mut(&route) {
            link.cuts -= 1;
        }
    }

    /// Adds a fault that holds back the messages of this link.
    pub(crate) fn hold(&mut self, route: Route) {
        self.link(route).holds += 1;
    }

    /// Removes a fault that held back messages. Returns the held messages in random order, each with the incarnation
    /// that its receiver had when the message was held.
    pub(crate) fn release(&mut self, route: Route) -> Vec<(u32, PeerMessage)> {
        let Some(link) = self.links.get_mut(&route) else {
            return Vec::new();
        };
        link.holds -= 1;
        if link.holds > 0 {
            return Vec::new();
        }
        let mut held = std::mem::take(&mut link.held);
        for place in (1..held.len()).rev() {
            let other = self.rng.index(place + 1);
            held.swap(place, other);
        }
        held
    }

    /// Returns and forgets the recent messages of a broken connection, which may not have arrived.
    pub(crate) fn forget(&mut self, route: Route) -> Vec<PeerMessage> {
        let link = self.links.get_mut(&route);
        let recent = link.map(|link| std::mem::take(&mut link.recent));
        let recent = recent.into_iter().flatten();
        recent.map(|(_, message)| message).collect()
    }

    /// A link. Its latency is drawn at its first use.
    fn link(&mut self, route: Route) -> &mut Link {
        let (seed, most, (from, to)) = (self.seed, self.message_ms_max, route);
        self.links.entry(route).or_insert_with(|| {
            let mut rng = Rng::new(seed, &format!("way from {from} to {to}"));
            Link::draw(&mut rng, most)
        })
    }

    /// Resumes losing and duplicating messages at the world's rates.
    pub(crate) fn resume_losses(&mut self, world: &World) {
        self.loss_permille = world.loss_permille;
        self.duplicate_permille = world.duplicate_permille;
    }

    /// Removes all links of a member that is gone for good.
    pub(crate) fn remove_member(&mut self, id: u64) {
        self.links.retain(|(from, to), _| *from != id && *to != id);
    }

    /// Stops losing and duplicating messages.
    pub(crate) fn stop_losses(&mut self) {
        (self.loss_permille, self.duplicate_permille) = (0, 0);
    }
}

impl Link {
    fn draw(rng: &mut Rng, message_ms_max: u64) -> Self {
        let slower = if rng.permille(100) { 10 } else { 1 };
        Self {
            way_ms_max: rng.between(1, message_ms_max) * slower,
            ..Self::default()
        }
    }
}

/// No call to a peer takes longer.
const CALL_TIME_MAX: Duration = Duration::from_secs(10);
