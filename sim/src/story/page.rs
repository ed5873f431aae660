//! Renders a story as a single HTML file. It has no scripts and no external resources, so it can be attached to an
//! issue.

use std::fmt::Write as _;

use super::conditions::counted;
use super::event::Kind;
use super::lanes::{Lane, Role};
use super::{Row, Story, Weight, chart};

/// The whole page.
pub(super) fn write(story: &Story) -> String {
    let (seed, checker) = (story.seed, story.failure.checker);
    let conditions = story.conditions.iter();
    let conditions: String = conditions
        .map(|line| format!("<li>{}</li>", escaped(line)))
        .collect();
    let left_out = match story.left_out.is_empty() {
        true => String::new(),
        false => format!("<p>Not needed: {}.</p>", story.left_out.join(", ")),
    };
    format!(
        "<!doctype html>\n<html lang='en'><head><meta charset='utf-8'>\
         <meta name='viewport' content='width=device-width, initial-scale=1'>\
         <title>Seed {seed}: {checker}</title><style>\n{STYLE}</style></head>\n<body>\
         <header><p>Seed {seed} breaks the promise of <code>{checker}</code></p><h1>{promise}</h1></header>\n\
         <div class='facts'><section><h2>It was broken at {at:.3}s</h2><pre class='details'>{details}</pre></section>\n\
         <section><h2>In a world with</h2><ul>{conditions}</ul>{left_out}</section></div>\n\
         <section><h2>How it came about</h2>{chart}\n{LEGEND}\n{table}</section>\n\
         <section><h2>Replay</h2><pre>cargo x sim {replay} --story\ncargo x sim {replay} --log full</pre></section></body></html>\n",
        promise = escaped(story.promise),
        at = story.at.as_secs_f64(),
        details = escaped(&story.failure.details),
        chart = chart::write(story),
        table = table(story),
        replay = escaped(&story.replay),
    )
}

/// The short timeline. A checkbox shows the last events between its rows.
fn table(story: &Story) -> String {
    let members = story.members();
    let others_from = story.rows.len().saturating_sub(OTHER_ROWS_MAX);
    let names: String = members.iter().map(|id| format!("<th>m{id}</th>")).collect();
    let mut html = format!(
        "<input type='checkbox' id='all'><label for='all'>Show the last {}</label>\n\
         <table><thead><tr><th>time</th>{names}<th>event</th><th>in the trace</th></tr></thead><tbody>\n",
        counted((story.rows.len() - others_from) as u64, "event"),
    );
    let (columns, earlier) = (members.len() + 2, story.turning_points_left_out());
    if earlier > 0 {
        let earlier = counted(earlier, "turning point");
        let _ = writeln!(
            html,
            "<tr class='earlier'><td>…</td><td colspan='{columns}'>{earlier} before</td></tr>"
        );
    }
    for (place, row) in story.rows.iter().enumerate() {
        let class = match row.weight {
            Weight::Named => "named",
            Weight::TurningPoint => "turning",
            Weight::Other if place >= others_from => "other",
            Weight::Other => continue,
        };
        let cells: String = members.iter().map(|id| cell(row, *id)).collect();
        let _ = writeln!(
            html,
            "<tr id='e{place}' class='{class}'><td>{:.3}s</td>{cells}<td class='words'>{}</td><td>#{:06}</td></tr>",
            row.event.at.as_secs_f64(),
            escaped(&row.event.text),
            row.event.ordinal,
        );
    }
    let _ = write!(
        html,
        "<tr class='broken'><td>{:.3}s</td><td colspan='{columns}'>The promise is broken.</td></tr></tbody></table>",
        story.at.as_secs_f64()
    );
    html
}

fn cell(row: &Row, id: u64) -> String {
    let lane = row.lanes.get(id);
    let here = match (row.event.member == Some(id), &row.event.kind) {
        (true, Kind::Crashed | Kind::Stopped | Kind::Left) => " here ends",
        (true, _) => " here",
        (false, _) => "",
    };
    let revision = lane.and_then(|lane| lane.revision);
    let revision = revision.map(|it| it.to_string()).unwrap_or_default();
    let classes = lane_classes(lane);
    format!("<td class='lane {classes}{here}'>{revision}</td>")
}

/// The classes that give a member's state its colours.
pub(super) fn lane_classes(lane: Option<Lane>) -> String {
    let Some(lane) = lane else {
        return String::new();
    };
    let role = match lane.role {
        Role::Down => return "down".to_owned(),
        Role::Follower => "follower",
        Role::Leader(_) => "leader",
    };
    let paused = if lane.is_paused() { " paused" } else { "" };
    let cut_off = if lane.is_cut_off() { " cut-off" } else { "" };
    format!("{role}{paused}{cut_off}")
}

/// Escapes text for use in an HTML element or attribute.
pub(super) fn escaped(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('\'', "&#39;");
    text.replace('<', "&lt;").replace('>', "&gt;")
}

const STYLE: &str = include_str!("page.css");
const LEGEND: &str = "<p class='legend'><span class='leader'>leads</span><span class='follower'>follows</span>\
    <span class='paused'>is paused</span><span class='cut-off'>is cut off</span><span class='down'>is down</span>\
    <span class='named'>the failure is about this event</span>The numbers are revisions.</p>";
/// A browser still shows so many rows at once.
const OTHER_ROWS_MAX: usize = 2000;
