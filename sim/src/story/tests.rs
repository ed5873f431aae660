use super::*;
use crate::faults::schedule::FaultKind;

/// A leader is cut off, its successor acknowledges a write, and then it answers a read without that write.
fn stale_read() -> Vec<Event> {
    let applied = |entry, revision| Kind::Applied {
        entries: entry..=entry,
        revisions: revision..=revision,
    };
    let answered = |client, asked, revision| Kind::Answered {
        client,
        asked,
        revision: Some(revision),
    };
    let split = Kind::FaultBegan(FaultKind::Split(vec![1]));
    let events = [
        (0, Some(1), Kind::Started, "m1 starts"),
        (0, Some(2), Kind::Started, "m2 starts"),
        (0, Some(3), Kind::Started, "m3 starts"),
        (100, Some(1), Kind::Elected(1), "m1 leads"),
        (200, Some(1), applied(4, 2), "m1 applies 2"),
        (300, None, split, "cut off m1"),
        (400, Some(2), Kind::Elected(2), "m2 leads"),
        (500, Some(2), Kind::Asked(7), "put"),
        (600, Some(2), applied(6, 3), "m2 applies 3"),
        (700, Some(2), answered(7, 7, 3), "put: done"),
        (750, Some(3), Kind::Crashed, "m3 crashes"),
        (760, Some(2), Kind::Asked(9), "unrelated"),
        (800, Some(1), Kind::Asked(8), "read <k>"),
        (900, Some(1), answered(8, 12, 2), "read: stale"),
        (950, Some(3), Kind::Started, "m3 restarts"),
        (9000, None, Kind::HistoryChecked, "checked"),
    ];
    let event = |((at, member, kind, text), ordinal): ((_, _, _, &str), _)| Event {
        ordinal,
        at: Duration::from_millis(at),
        member,
        kind,
        text: text.to_owned(),
    };
    events.into_iter().zip(0..).map(event).collect()
}

fn story(events: Vec<Event>, checker: &'static str, details: &str) -> Story {
    let world = World::draw(1, &Options::default());
    let failure = Failure::new(checker, details);
    Story::new(&world, events, (Duration::from_secs(9), &failure), "1")
}

const DETAILS: &str = "client 8: read <k> (from #12 to #13)\n  one before saw revision 3";

#[test]
fn a_timeline_ends_where_the_promise_was_broken_and_not_where_that_was_noticed() {
    let text = text::write(&story(stale_read(), "linearizable", DETAILS));
    let timeline = "
            m1   m2   m3
    0.100s  ◆    │    │      m1 leads
    0.300s  ║2   │    │      cut off m1
    0.400s  ║2   ◆    │      m2 leads
    0.500s  ║2   ◆    │    » put
    0.600s  ║2   ◆3   │    » m2 applies 3
    0.700s  ║2   ◆3   │    » put: done
    0.750s  ║2   ║3   ×      m3 crashes
    0.800s  ◆2   ║3   ·    » read <k>
    0.900s  ◆2   ║3   ·    » read: stale
    0.900s  ━━━━━━━━━━━━━━━━ the promise is broken
";
    assert!(text.contains(timeline), "{text}");
    assert!(text.contains("A request sees every write"), "{text}");
}

#[test]
fn a_failure_of_a_running_cluster_ends_the_timeline_whatever_it_names() {
    let mut events = stale_read();
    events.pop();
    let at = |events: &[Event]| story(events.to_vec(), "replay", "revision 2").at;
    assert_eq!(at(&events), Duration::from_secs(9));
    events[10].kind = Kind::Failed("bank");
    assert_eq!(at(&events), Duration::from_secs(9));
    events[11].kind = Kind::Failed("replay");
    assert_eq!(at(&events), Duration::from_millis(760));
}

#[test]
fn a_long_run_has_a_short_timeline_that_keeps_what_is_named() {
    let mut events = stale_read();
    events.truncate(14);
    events.extend(vec![events[10].clone(); 100]);
    let story = story(events, "durable", "revision 3");
    let of = |weight| story.rows.iter().filter(|it| it.weight == weight).count();
    assert_eq!(of(Weight::TurningPoint), TURNING_POINTS_MAX);
    assert_eq!(of(Weight::Named), 3);
    assert!(text::write(&story).contains("(84 turning points before)"));
}

#[test]
fn a_story_without_events_can_be_told() {
    let story = story(Vec::new(), "invariant", "panicked at a.rs:1");
    assert!(text::write(&story).contains("9.000s"));
    assert!(!page::write(&story).contains("NaN"));
}

#[test]
fn a_page_has_all_events_escapes_them_and_loads_nothing() {
    let page = page::write(&story(stale_read(), "linearizable", DETAILS));
    assert!(page.contains("read &lt;k&gt;") && !page.contains("<k>"));
    assert!(page.contains("<tr id='e11' class='other'>"), "{page}");
    assert!(page.contains("<td class='lane leader cut-off here'>2</td>"));
    assert!(!page.contains("m3 restarts"));
    for outside in ["<script", "<link", "src=", "url(", "@import"] {
        assert!(!page.contains(outside), "{outside}");
    }
    let links: Vec<&str> = page.split("href='").skip(1).collect();
    assert_eq!(links.len(), 8);
    for link in links {
        let (target, _) = link.split_once('\'').expect("a link ends");
        let id = target.strip_prefix('#').expect("it stays on the page");
        assert!(page.contains(&format!("<tr id='{id}'")), "{id}");
    }
}

#[test]
fn what_a_world_lacks_of_its_seed_is_not_needed() {
    let mut drawn = World::draw(1, &Options::default());
    (drawn.members, drawn.watch_clients, drawn.key_clients) = (5, 2, 4);
    drawn.loss_permille = 5;
    let mut world = drawn.clone();
    (world.members, world.watch_clients, world.key_clients) = (3, 0, 1);
    world.loss_permille = 0;
    world.schedule.pop();
    let left_out = conditions::left_out(&world, &drawn).join(", ");
    assert_eq!(
        left_out,
        "1 scheduled fault, 2 more members, lost messages, watch clients"
    );
    assert!(conditions::of(&world)[0].starts_with("3 members, 1 key client"));
}
