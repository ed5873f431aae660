//! The simulated machines. Every member that ever ran has a node with a disk.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::cluster::disk::Disk;
use crate::runner::rng::Rng;
use crate::runner::world::World;

/// All nodes.
pub(crate) struct Nodes {
    seed: u64,
    segment_bytes: usize,
    evicts: bool,
    nodes: BTreeMap<u64, Node>,
    next_id: u64,
    /// Members whose nodes were discarded.
    discarded: BTreeSet<u64>,
}

struct Node {
    disk: Rc<RefCell<Disk>>,
    state: NodeState,
}

/// Whether a node is still used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeState {
    /// The member is restarted whenever it is down.
    InService,
    /// The member was told that it was removed, and has stopped.
    Removed,
    /// The node and its disk are permanently lost.
    Destroyed,
}

impl Nodes {
    /// The nodes of the initial members, with empty disks.
    pub(crate) fn new(world: &World) -> Self {
        let mut nodes = Self {
            seed: world.seed,
            segment_bytes: world.segment_bytes,
            evicts: world.values_seed > 0,
            nodes: BTreeMap::new(),
            next_id: world.members + 1,
            discarded: BTreeSet::new(),
        };
        (1..=world.members).for_each(|id| nodes.add(id));
        nodes
    }

    /// An id that no member has or had.
    pub(crate) fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    /// Adds the node of a member, with an empty disk.
    pub(crate) fn add(&mut self, id: u64) {
        let node = Node {
            disk: Rc::new(RefCell::new(self.empty_disk(id, "disk"))),
            state: NodeState::InService,
        };
        let before = self.nodes.insert(id, node);
        assert!(before.is_none(), "a member has one node");
    }

    /// Replaces the disk of a member's node with an empty one.
    pub(crate) fn wipe(&mut self, id: u64) {
        let disk = Rc::new(RefCell::new(self.empty_disk(id, "wiped disk")));
        self.nodes.get_mut(&id).expect("it has a node").disk = disk;
    }

    fn empty_disk(&self, id: u64, stream: &str) -> Disk {
        Disk::new(
            id,
            self.segment_bytes,
            Rng::new(self.seed, &format!("{stream} {id}")),
        )
        .evicting(self.evicts)
    }

    /// The state of a member's node. None if it never had one.
    pub(crate) fn state(&self, id: u64) -> Option<NodeState> {
        if self.discarded.contains(&id) {
            return Some(NodeState::Destroyed);
        }
        self.nodes.get(&id).map(|node| node.state)
    }

    /// Changes the state of a member's node.
    pub(crate) fn set_state(&mut self, id: u64, state: NodeState) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.state = state;
        }
    }

    /// Discards the node of a member with its disk.
    pub(crate) fn discard(&mut self, id: u64) {
        self.nodes.remove(&id);
        self.discarded.insert(id);
    }

    /// A member's disk, which outlives its processes.
    pub(crate) fn disk(&self, id: u64) -> Option<Rc<RefCell<Disk>>> {
        self.nodes.get(&id).map(|it| Rc::clone(&it.disk))
    }

    /// The members whose nodes are in this state, by id.
    pub(crate) fn in_state(&self, state: NodeState) -> Vec<u64> {
        let nodes = self.nodes.iter();
        let nodes = nodes.filter(|(_, node)| node.state == state);
        nodes.map(|(id, _)| *id).collect()
    }

    /// All members with a node, by id.
    pub(crate) fn all(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }
}
