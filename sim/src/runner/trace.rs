//! The trace: all events, each with its number and its virtual time.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::io::{self, BufWriter, Stdout, Write as _};
use std::time::Duration;

use madsim::time::TimeHandle;

use crate::story::event::{Event, Kind};

/// What a run prints in addition to its world and its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Telling {
    /// The last important events before a failure.
    Brief,
    /// Every event, as it happens.
    Full,
    /// The story of a failure.
    Story,
}

/// Prints or stores events, depending on the [`Telling`]. The last important events are always stored.
pub(crate) struct Trace(RefCell<Inner>);

struct Inner {
    out: Option<BufWriter<Stdout>>,
    ordinal: u64,
    last: VecDeque<String>,
    /// None unless a story is to be told.
    story: Option<Vec<Event>>,
}

impl Trace {
    /// The output mode for a second cluster in the same run. Such a cluster has no story of its own.
    pub(crate) fn telling_beside(&self) -> Telling {
        match self.0.borrow().out {
            Some(_) => Telling::Full,
            None => Telling::Brief,
        }
    }

    /// A trace without events.
    pub(crate) fn new(telling: Telling) -> Self {
        Self(RefCell::new(Inner {
            out: (telling == Telling::Full).then(|| BufWriter::new(io::stdout())),
            ordinal: 0,
            last: VecDeque::new(),
            story: (telling == Telling::Story).then(Vec::new),
        }))
    }

    /// Records an important event. Returns its number.
    pub(crate) fn note(&self, event: fmt::Arguments<'_>) -> u64 {
        let ordinal = self.count();
        let mut inner = self.0.borrow_mut();
        let line = line(ordinal, event);
        if let Some(out) = &mut inner.out {
            writeln!(out, "{line}").expect("standard output takes the trace");
        }
        if inner.last.len() == RECENT_LINES {
            inner.last.pop_front();
        }
        inner.last.push_back(line);
        ordinal
    }

    /// Records one of the many minor events that appear only in the full trace, and returns its number. The event is
    /// formatted only if it is printed, because formatting every message would take longer than sending it.
    pub(crate) fn detail(&self, event: fmt::Arguments<'_>) -> u64 {
        let ordinal = self.count();
        if let Some(out) = &mut self.0.borrow_mut().out {
            let line = line(ordinal, event);
            writeln!(out, "{line}").expect("standard output takes the trace");
        }
        ordinal
    }

    /// Records an important event, and adds it to the story with the same text. Returns its number.
    pub(crate) fn tell(
        &self,
        member: impl Into<Option<u64>>,
        kind: Kind,
        event: fmt::Arguments<'_>,
    ) -> u64 {
        let ordinal = self.note(event);
        self.keep(member, || (kind, event.to_string()));
        ordinal
    }

    /// Adds an event to the story only. `event` is called only if a story is being collected. The event gets no number
    /// of its own, so the trace is the same with and without a story.
    pub(crate) fn keep(
        &self,
        member: impl Into<Option<u64>>,
        event: impl FnOnce() -> (Kind, String),
    ) {
        let Inner { story, ordinal, .. } = &mut *self.0.borrow_mut();
        if let Some(story) = story {
            let (kind, text) = event();
            story.push(Event {
                ordinal: *ordinal,
                at: now(),
                member: member.into(),
                kind,
                text,
            });
        }
    }

    /// Whether a story is being collected.
    pub(crate) fn has_story(&self) -> bool {
        self.0.borrow().story.is_some()
    }

    /// Discards the events of a finished round, except those that determine the current state of the members.
    pub(crate) fn forget_round(&self) {
        if let Some(story) = &mut self.0.borrow_mut().story {
            story.retain(|event| event.kind.is_turning_point());
        }
    }

    /// Takes the events for the story. Returns `None` if no story is being collected.
    pub(crate) fn take_story(&self) -> Option<Vec<Event>> {
        self.0.borrow_mut().story.take()
    }

    fn count(&self) -> u64 {
        let mut inner = self.0.borrow_mut();
        inner.ordinal += 1;
        inner.ordinal
    }

    /// The number of events.
    pub(crate) fn events(&self) -> u64 {
        self.0.borrow().ordinal
    }

    /// The last important events, oldest first.
    pub(crate) fn recent(&self) -> Vec<String> {
        self.0.borrow().last.iter().cloned().collect()
    }

    /// Flushes the buffered output.
    pub(crate) fn flush(&self) {
        if let Some(out) = &mut self.0.borrow_mut().out {
            out.flush().expect("standard output takes the trace");
        }
    }
}

fn line(ordinal: u64, event: fmt::Arguments<'_>) -> String {
    format!("#{ordinal:06} t={:.6}s {event}", now().as_secs_f64())
}

thread_local! {
    /// The clock of the run on this thread. To ask the runtime for it each time took a twentieth of a run.
    static CLOCK: RefCell<Option<TimeHandle>> = const { RefCell::new(None) };
}

/// Makes [`now`] return the time of the current runtime on this thread.
pub(crate) fn follow_clock() {
    CLOCK.set(TimeHandle::try_current());
}

/// The virtual time since the start of the run. Zero outside of a run.
pub(crate) fn now() -> Duration {
    CLOCK.with_borrow(|clock| clock.as_ref().map_or(Duration::ZERO, TimeHandle::elapsed))
}

const RECENT_LINES: usize = 14;
