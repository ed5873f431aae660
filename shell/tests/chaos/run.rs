//! The state that all tasks of a chaos run share.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_checkers::history::{Moment, Record};
use metastore_checkers::revision_history::RevisionHistory;
use metastore_checkers::watches::WatchSession;
use tokio::time::Instant;

use super::members::Members;

/// State that all tasks of a run share.
pub(crate) struct Run {
    pub(crate) seed: u64,
    pub(crate) members: Members,
    pub(crate) history: RefCell<Vec<Record>>,
    pub(crate) revision_history: RefCell<RevisionHistory>,
    pub(crate) watch_sessions: RefCell<Vec<WatchSession>>,
    /// The first failure that was found during the run.
    pub(crate) failure: RefCell<Option<Failure>>,
    /// Whether faults are still injected. The clients stop with them.
    pub(crate) faulty: Cell<bool>,
    /// Whether all writes have ended.
    pub(crate) at_rest: Cell<bool>,
    ordinal: Cell<u64>,
    begun: Instant,
}

impl Run {
    pub(crate) fn new(seed: u64, members: Members) -> Rc<Self> {
        Rc::new(Self {
            seed,
            members,
            history: RefCell::default(),
            revision_history: RefCell::default(),
            watch_sessions: RefCell::default(),
            failure: RefCell::new(None),
            faulty: Cell::new(true),
            at_rest: Cell::new(false),
            ordinal: Cell::new(0),
            begun: Instant::now(),
        })
    }

    /// The next position in the order of all events.
    pub(crate) fn moment(&self) -> Moment {
        let ordinal = self.ordinal.get() + 1;
        self.ordinal.set(ordinal);
        Moment {
            ordinal,
            time: self.time(),
        }
    }

    pub(crate) fn time(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Prints a message with the time.
    pub(crate) fn log(&self, what: &str) {
        println!("{:9.3} {what}", self.time().as_secs_f64());
    }

    /// Records a failure. The first one ends the run.
    pub(crate) fn fail(&self, failure: Failure) {
        self.log(&format!("FAILED {}: {}", failure.checker, failure.details));
        self.failure.borrow_mut().get_or_insert(failure);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.borrow().is_some()
    }
}
