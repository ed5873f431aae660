//! The story of a failure: the guarantee that was violated, the conditions needed to violate it, and a timeline that
//! shows the members side by side. The story is printed, and also written as an HTML page with more events.
//!
//! A run collects events only when asked for a story. A failing run is repeated for that purpose, so passing runs have
//! no overhead.

use std::hash::{DefaultHasher, Hasher};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs, io};

use metastore_checkers::Failure;

use crate::runner::world::{Options, World};
use clues::Evidence;
use event::{Event, Kind};
use lanes::Lanes;

mod chart;
mod clues;
mod conditions;
pub(crate) mod event;
mod lanes;
mod page;
mod promises;
pub(crate) mod sentences;
mod text;

/// A failure with the events that explain it.
pub(crate) struct Story {
    seed: u64,
    failure: Failure,
    promise: &'static str,
    /// When the promise was broken.
    at: Duration,
    /// What the world has.
    conditions: Vec<String>,
    /// What the world of the seed has beside that.
    left_out: Vec<String>,
    /// All events until the promise was broken.
    rows: Vec<Row>,
    /// The arguments that repeat the run.
    replay: String,
}

/// An event in the timeline.
struct Row {
    event: Event,
    /// The members after it.
    lanes: Lanes,
    weight: Weight,
}

/// How much an event has to do with the failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Weight {
    /// The event appears only on the HTML page, when the reader expands the timeline.
    Other,
    /// The event is one of the last major events.
    TurningPoint,
    /// The failure message refers to the event.
    Named,
}

impl Story {
    /// The story of a run that ended at `end` with this failure.
    pub(crate) fn new(
        world: &World,
        mut events: Vec<Event>,
        (end, failure): (Duration, &Failure),
        replay: &str,
    ) -> Self {
        let Evidence { len, named } = Evidence::find(&events, failure);
        let at = match events.get(len) {
            None => end,
            Some(next) if matches!(next.kind, Kind::Failed(_)) => next.at,
            Some(_) => events[..len].last().map_or(end, |last| last.at),
        };
        events.truncate(len);
        let mut rows = rows(events);
        for place in named {
            rows[place].weight = Weight::Named;
        }
        // A scenario shapes its world by hand.
        let left_out = match world.coverage {
            Some(_) => Vec::new(),
            None => conditions::left_out(world, &World::draw(world.seed, &Options::default())),
        };
        Self {
            seed: world.seed,
            failure: failure.clone(),
            promise: promises::of(failure.checker).unwrap_or("Every check passes."),
            at,
            conditions: conditions::of(world),
            left_out,
            rows,
            replay: replay.to_owned(),
        }
    }

    /// Prints the story, and writes its HTML page next to the simulator's build output.
    pub(crate) fn tell(&self) {
        print!("{}", text::write(self));
        match self.write_page() {
            Ok(path) => println!("  page:   {}", path.display()),
            Err(error) => println!("  the page cannot be written: {error}"),
        }
    }

    fn write_page(&self) -> io::Result<PathBuf> {
        let folder = env::current_exe()?.with_file_name("stories");
        fs::create_dir_all(&folder)?;
        // The whole world of a seed must not replace its smallest one.
        let mut options = DefaultHasher::new();
        options.write(self.replay.as_bytes());
        let (seed, checker, options) = (self.seed, self.failure.checker, options.finish() >> 48);
        let path = folder.join(format!("{seed}-{checker}-{options:04x}.html"));
        fs::write(&path, page::write(self))?;
        Ok(path)
    }

    /// The rows of the short timeline.
    fn main_rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(|row| row.weight != Weight::Other)
    }

    /// The members that have a lane in the short timeline.
    fn members(&self) -> Vec<u64> {
        let lanes = |row: &Row| row.lanes.members().collect::<Vec<u64>>();
        let mut members: Vec<u64> = self.main_rows().flat_map(lanes).collect();
        members.extend(self.main_rows().filter_map(|row| row.event.member));
        members.sort_unstable();
        members.dedup();
        members
    }

    /// The number of turning points that the short timeline has no room for.
    fn turning_points_left_out(&self) -> u64 {
        let others = self.rows.iter().filter(|row| row.weight == Weight::Other);
        others.filter(|row| is_turning_point(&row.event)).count() as u64
    }
}

/// The events with the state of the members, and the last turning points marked.
fn rows(events: Vec<Event>) -> Vec<Row> {
    let mut lanes = Lanes::default();
    let row = |event| {
        lanes.advance(&event);
        Row {
            event,
            lanes: lanes.clone(),
            weight: Weight::Other,
        }
    };
    let mut rows: Vec<Row> = events.into_iter().map(row).collect();
    let turning_points = rows.iter_mut().filter(|row| is_turning_point(&row.event));
    for row in turning_points.rev().take(TURNING_POINTS_MAX) {
        row.weight = Weight::TurningPoint;
    }
    rows
}

/// That the initial members start goes without saying.
fn is_turning_point(event: &Event) -> bool {
    event.kind.is_turning_point() && !(event.kind == Kind::Started && event.at < FIRST_STARTS)
}

/// With the events that a failure names, a timeline fits on a screen.
const TURNING_POINTS_MAX: usize = 20;
/// No member restarts so early.
const FIRST_STARTS: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests;
