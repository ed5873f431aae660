//! Checks that members continue their series of backups. The history of the simulated cluster never forks, so crashes,
//! compactions and snapshots must never start a new series, and a restore must never ask which history is meant.

use std::collections::BTreeMap;
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_core::backup::{
    Bookmark, Catalog, Clocks, Folder, MemberState, NewSeries, Object, Policy, Step, Writer,
};
use metastore_core::state::StateView;

const POLICY: Policy = Policy {
    interval: Duration::ZERO,
    writes_changes: false,
    retention: 1,
};

const NOW: Clocks = Clocks {
    wall_ms: 0,
    monotonic_ms: 0,
};

/// The bookmark and the names of the backups of each member.
#[derive(Default)]
pub(super) struct Continuity(BTreeMap<u64, (Option<Bookmark>, Folder)>);

impl Continuity {
    /// Plans one backup of a member, as the server would after a restart.
    ///
    /// # Errors
    /// Fails if the member or a restore mistakes the backups for those of a different history.
    pub(super) fn back_up(&mut self, id: u64, state: &StateView) -> Result<(), Failure> {
        let wrong = |details| Err(Failure::new("backup-histories", details));
        let (bookmark, folder) = self.0.entry(id).or_default();
        // After a restart, the server waits until the member has caught up.
        if folder
            .objects
            .iter()
            .any(|it| it.file().position.index > state.applied)
        {
            return Ok(());
        }
        let mut writer = Writer::new(POLICY, *bookmark);
        writer.observe(&folder.objects, NOW);
        let member = MemberState {
            state,
            earlier_views: &[],
        };
        let plan = loop {
            match writer.plan(member, NOW) {
                Step::BeginSeries(NewSeries::NoBookmark) => writer.begin_series(id),
                Step::BeginSeries(reason) => {
                    return wrong(format!("m{id} begins a series: {reason}"));
                }
                Step::Idle | Step::Wait => return Ok(()),
                Step::Write(plan) => break plan,
            }
        };
        *bookmark = Some(plan.bookmark);
        folder.member = id.to_string();
        folder
            .objects
            .extend([Object::Data(plan.file), Object::Marker(plan.file)]);
        let folders: Vec<_> = self.0.values().map(|(_, it)| it.clone()).collect();
        let catalog = Catalog::new(&folders);
        match catalog.has_one_history() {
            true => Ok(()),
            false => wrong(format!(
                "a restore asks after m{id} has written {:?}",
                plan.file
            )),
        }
    }
}
