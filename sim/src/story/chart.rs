//! Draws the chart on a story's page: a bar per member over time, the faults below them, and a mark for each event of
//! the timeline.

use std::fmt::Write as _;
use std::time::Duration;

use super::event::Kind;
use super::lanes::{Lane, Role};
use super::page::{escaped, lane_classes};
use super::{Story, Weight};

/// The chart as SVG.
pub(super) fn write(story: &Story) -> String {
    let members = story.members();
    // A story that leaves out earlier turning points begins with its first row.
    let first = story.main_rows().next().map(|row| row.event.at);
    let from = first.filter(|_| story.turning_points_left_out() > 0);
    let mut chart = Chart {
        story,
        from: from.unwrap_or_default(),
        svg: String::new(),
    };
    for (line, id) in members.iter().enumerate() {
        chart.member(*id, top(line));
    }
    let lines = chart.faults(members.len());
    let (end, bottom) = (chart.x(story.at), top(lines));
    let axis = chart.axis(bottom);
    format!(
        "<svg viewBox='0 0 {WIDTH} {}' role='img' aria-label='The members over time'>{axis}{}\
         <line class='broken' x1='{end:.1}' x2='{end:.1}' y1='0' y2='{bottom}'/>{}</svg>",
        bottom + LINE,
        chart.svg,
        chart.marks(&members),
    )
}

struct Chart<'a> {
    story: &'a Story,
    from: Duration,
    svg: String,
}

impl Chart<'_> {
    fn x(&self, at: Duration) -> f64 {
        let share = at.saturating_sub(self.from).as_secs_f64() / self.seconds();
        LEFT + share * (WIDTH - LEFT - RIGHT)
    }

    fn seconds(&self) -> f64 {
        let shown = self.story.at.saturating_sub(self.from);
        shown.as_secs_f64().max(0.001)
    }

    /// One bar for each stretch of time in which a member has the same role and the same faults.
    fn member(&mut self, id: u64, y: f64) {
        let name_y = y + 15.0;
        let _ = write!(self.svg, "<text class='name' y='{name_y}'>m{id}</text>");
        let look = |lane: Lane| (lane_classes(Some(lane)), lane.role);
        let rows = self.story.rows.iter();
        let mut changes: Vec<_> = rows
            .map(|row| (row.event.at, row.lanes.get(id).map(look)))
            .collect();
        changes.dedup_by(|later, earlier| later.1 == earlier.1);
        let ends = changes.iter().skip(1).map(|(at, _)| *at);
        for ((begin, look), end) in changes.iter().zip(ends.chain([self.story.at])) {
            let Some((classes, role)) = look else {
                continue;
            };
            let words = match role {
                Role::Leader(term) => format!("leads term {term}"),
                Role::Follower | Role::Down => classes.replace("follower", ""),
            };
            self.bar(classes, (*begin, end), y, words.trim());
        }
    }

    /// Draws each fault into the first line that is free, from this one on. Returns the line after the last.
    fn faults(&mut self, first_line: usize) -> usize {
        let (rows, mut busy_until) = (&self.story.rows, Vec::new());
        for (place, row) in rows.iter().enumerate() {
            let Kind::FaultBegan(fault) = &row.event.kind else {
                continue;
            };
            let ended = Kind::FaultEnded(fault.clone());
            let end = rows[place..].iter().find(|it| it.event.kind == ended);
            let end = end.map_or(self.story.at, |it| it.event.at);
            if end <= self.from {
                continue;
            }
            let free = busy_until.iter().position(|until| *until <= row.event.at);
            let line = free.unwrap_or_else(|| {
                busy_until.push(end);
                busy_until.len() - 1
            });
            busy_until[line] = end;
            let y = top(first_line + line);
            self.bar("fault", (row.event.at, end), y, &fault.to_string());
        }
        if !busy_until.is_empty() {
            let y = top(first_line) + 15.0;
            let _ = write!(self.svg, "<text class='name' y='{y}'>faults</text>");
        }
        first_line + busy_until.len()
    }

    /// The bar has as much of the words as fits, and its tooltip has all.
    fn bar(&mut self, classes: &str, (begin, end): (Duration, Duration), y: f64, words: &str) {
        if end <= self.from {
            return;
        }
        let (x, title) = (self.x(begin), escaped(words));
        let width = (self.x(end) - x).max(1.0);
        let _ = write!(
            self.svg,
            "<g class='{classes}'><title>{title}</title><rect x='{x:.1}' y='{y}' width='{width:.1}' height='22' rx='3'/>"
        );
        let room = ((width - 16.0) / LETTER) as usize;
        if room >= words.len().min(LETTERS_MIN) {
            let (x, y, words) = (x + 10.0, y + 15.0, escaped(&shortened(words, room)));
            let _ = write!(self.svg, "<text x='{x:.1}' y='{y}'>{words}</text>");
        }
        self.svg.push_str("</g>");
    }

    /// Each mark is a link to its row.
    fn marks(&self, members: &[u64]) -> String {
        let mut svg = String::new();
        for (place, row) in self.story.rows.iter().enumerate() {
            let line = members.iter().position(|id| Some(*id) == row.event.member);
            let (Some(line), true) = (line, row.weight != Weight::Other) else {
                continue;
            };
            let (class, radius) = match row.weight {
                Weight::Named => ("named", 5.5),
                _ => ("mark", 3.5),
            };
            let (x, y) = (self.x(row.event.at), top(line) + 11.0);
            let _ = write!(
                svg,
                "<a href='#e{place}'><circle class='{class}' cx='{x:.1}' cy='{y}' r='{radius}'><title>{}</title></circle></a>",
                escaped(&row.event.text)
            );
        }
        svg
    }

    /// At most ten ticks, at round times.
    fn axis(&self, bottom: f64) -> String {
        let steps = (0..10).flat_map(|power| [1, 2, 5].map(|it| it * 10_u64.pow(power)));
        let mut steps = steps.map(Duration::from_millis);
        let step = steps.find(|step| step.as_secs_f64() * 10.0 >= self.seconds());
        let step = step.expect("no run takes years");
        let ticks = (0..)
            .map(|tick| step * tick)
            .skip_while(|at| *at < self.from);
        let mut svg = String::new();
        for at in ticks.take_while(|at| *at <= self.story.at) {
            let (x, y, seconds) = (self.x(at), bottom + 16.0, at.as_millis() as f64 / 1000.0);
            let _ = write!(
                svg,
                "<g class='tick'><line x1='{x:.1}' x2='{x:.1}' y1='0' y2='{bottom}'/><text x='{x:.1}' y='{y}'>{seconds}s</text></g>"
            );
        }
        svg
    }
}

fn shortened(words: &str, letters: usize) -> String {
    match words.chars().count() > letters {
        true => words.chars().take(letters - 1).chain(['…']).collect(),
        false => words.to_owned(),
    }
}

fn top(line: usize) -> f64 {
    6.0 + line as f64 * LINE
}

/// Fewer letters say nothing.
const LETTERS_MIN: usize = 10;
// In the units of the chart, which are about a pixel.
const WIDTH: f64 = 1100.0;
const LEFT: f64 = 56.0;
const RIGHT: f64 = 24.0;
const LINE: f64 = 30.0;
const LETTER: f64 = 6.5;
