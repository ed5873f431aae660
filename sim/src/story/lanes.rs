//! Tracks the state of each member after each event. These states form the lanes of a timeline.

use std::collections::BTreeMap;

use super::event::{Event, Kind};
use crate::faults::schedule::FaultKind;

/// The members that have run and have not left, by id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Lanes(BTreeMap<u64, Lane>);

/// The state of one member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Lane {
    pub(super) role: Role,
    /// The newest revision that its process has published. None while it is down or starts.
    pub(super) revision: Option<i64>,
    /// Faults overlap, so they are counted.
    pauses: u32,
    splits: u32,
}

/// The role that a member believes it has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Role {
    #[default]
    Down,
    /// A follower, a learner or a candidate.
    Follower,
    /// The leader of this term.
    Leader(u64),
}

impl Lane {
    pub(super) fn is_paused(self) -> bool {
        self.pauses > 0
    }

    pub(super) fn is_cut_off(self) -> bool {
        self.splits > 0
    }
}

impl Lanes {
    pub(super) fn get(&self, id: u64) -> Option<Lane> {
        self.0.get(&id).copied()
    }

    pub(super) fn members(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Updates the lanes with an event.
    pub(super) fn advance(&mut self, event: &Event) {
        match (&event.kind, event.member) {
            (Kind::FaultBegan(fault), _) => self.count(fault, 1),
            (Kind::FaultEnded(fault), _) => self.count(fault, -1),
            (Kind::Left, Some(id)) => drop(self.0.remove(&id)),
            (Kind::Started, Some(id)) => self.0.entry(id).or_default().role = Role::Follower,
            (Kind::Crashed | Kind::Stopped, Some(id)) => {
                let lane = self.0.entry(id).or_default();
                (lane.role, lane.revision) = (Role::Down, None);
            }
            (kind, Some(id)) => match (kind, self.0.get_mut(&id)) {
                (Kind::Elected(term), Some(lane)) => lane.role = Role::Leader(*term),
                (Kind::Recovered(revision), Some(lane)) => lane.revision = Some(*revision),
                (Kind::Deposed, Some(lane)) => lane.role = Role::Follower,
                (Kind::Applied { revisions, .. }, Some(lane)) => {
                    lane.revision = Some(*revisions.end());
                }
                _ => {}
            },
            (_, None) => {}
        }
    }

    fn count(&mut self, fault: &FaultKind, change: i32) {
        for (id, lane) in &mut self.0 {
            let count = match fault {
                FaultKind::Pause(paused) | FaultKind::Suspend(paused) if paused == id => {
                    &mut lane.pauses
                }
                FaultKind::Split(side) if side.contains(id) => &mut lane.splits,
                _ => continue,
            };
            *count = count.saturating_add_signed(change);
        }
    }
}
