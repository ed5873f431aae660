//! Renders a story as plain text.

use std::fmt::Write as _;

use super::conditions::counted;
use super::event::Kind;
use super::lanes::{Lane, Role};
use super::{Row, Story, Weight};

/// The whole story.
pub(super) fn write(story: &Story) -> String {
    let (checker, at) = (story.failure.checker, story.at.as_secs_f64());
    let mut text = format!("\nThe promise ({checker})\n  {}\n", story.promise);
    let _ = writeln!(text, "\nIt was broken at {at:.3}s");
    for line in story.failure.details.lines() {
        let _ = writeln!(text, "  {line}");
    }
    text.push_str("\nIn a world with\n");
    for line in &story.conditions {
        let _ = writeln!(text, "  - {line}");
    }
    if !story.left_out.is_empty() {
        let _ = writeln!(text, "  Not needed: {}.", story.left_out.join(", "));
    }
    let _ = writeln!(text, "\nHow it came about\n{}", timeline(story));
    let _ = writeln!(text, "  replay: cargo x sim {} --story", story.replay);
    let _ = writeln!(text, "  trace:  cargo x sim {} --log full", story.replay);
    text
}

fn timeline(story: &Story) -> String {
    let members = story.members();
    let newest = |row: &Row| {
        let lanes = members.iter().filter_map(|id| row.lanes.get(*id));
        lanes.filter_map(|lane| lane.revision).max()
    };
    let newest = story.main_rows().filter_map(newest).max().unwrap_or(0);
    let width = newest.to_string().len().max(2) + 3;
    let line = |time: &str, cells: &mut dyn Iterator<Item = String>, words: &str| {
        let cells: String = cells.map(|cell| format!("{cell:width$}")).collect();
        format!("{time:>10}  {cells}{words}").trim_end().to_owned() + "\n"
    };
    let mut text = line("", &mut members.iter().map(|id| format!("m{id}")), "");
    let earlier = story.turning_points_left_out();
    if earlier > 0 {
        let words = format!("  ({} before)", counted(earlier, "turning point"));
        text += &line("…", &mut members.iter().map(|_| String::new()), &words);
    }
    for row in story.main_rows() {
        let mark = match row.weight {
            Weight::Named => '»',
            _ => ' ',
        };
        let time = format!("{:.3}s", row.event.at.as_secs_f64());
        let mut cells = members.iter().map(|id| cell(row, *id));
        text += &line(&time, &mut cells, &format!("{mark} {}", row.event.text));
    }
    let time = format!("{:.3}s", story.at.as_secs_f64());
    let mut rule = members.iter().map(|_| "━".repeat(width));
    text += &line(&time, &mut rule, "━ the promise is broken");
    text + LEGEND
}

fn cell(row: &Row, id: u64) -> String {
    let lane = row.lanes.get(id);
    let symbol = match (row.event.member == Some(id), &row.event.kind) {
        (true, Kind::Crashed | Kind::Stopped | Kind::Left) => '×',
        (true, _) if lane.is_some_and(|it| matches!(it.role, Role::Leader(_))) => '◆',
        (true, _) => '●',
        (false, _) => lane.map_or(' ', rail),
    };
    match lane.and_then(|lane| lane.revision) {
        Some(revision) => format!("{symbol}{revision}"),
        None => symbol.to_string(),
    }
}

fn rail(lane: Lane) -> char {
    match lane.role {
        Role::Down => '·',
        _ if lane.is_paused() => '░',
        Role::Leader(_) => '║',
        Role::Follower if lane.is_cut_off() => '┆',
        Role::Follower => '│',
    }
}

const LEGEND: &str = "
  ║ leads   │ follows   ┆ is cut off   ░ is paused   · is down   ● ◆ × the member of the event
  The numbers are revisions. The failure is about the events with ».
";
