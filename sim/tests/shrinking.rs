//! Runs the simulator binary to shrink the failures of mutants. The result must be smaller and still fail, and its story must
//! show the cause.

#![cfg(madsim)]

use std::process::{Command, Output};

/// Runs the simulator as `cargo x sim` does. That command also builds the binary with the mutants.
fn sim(words: &[&str]) -> Output {
    let program =
        std::env::var("METASTORE_MUTANTS").expect("run this test with `cargo x sim test`");
    let (mut command, mut words) = (Command::new(program), words.to_vec());
    if let Some(at) = words.iter().position(|it| *it == "--inject") {
        command.env("MUTANT", words[at + 1]);
        words.drain(at..at + 2);
    }
    command
        .args(words)
        .output()
        .expect("the simulator can be started")
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_shrunk_failure_is_smaller_and_still_fails() {
    let output = sim(&["shrink", "1", "--inject", "vote-not-durable"]);
    assert_eq!(output.status.code(), Some(1));
    let report = text(&output);
    let verdict = report.lines().find(|line| line.starts_with("FAILED "));
    let checker = verdict.and_then(|line| line.split_whitespace().nth(1));
    let checker = checker.unwrap_or_else(|| panic!("no verdict: {report}"));

    let sizes = report.lines().find_map(|line| line.split_once("weight "));
    let (_, sizes) = sizes.unwrap_or_else(|| panic!("no sizes: {report}"));
    let numbers: Vec<u64> = sizes
        .split(|it: char| !it.is_ascii_digit())
        .filter_map(|word| word.parse().ok())
        .collect();
    assert!(numbers[0] * 2 < numbers[1], "{sizes}");
    assert!(report.contains("        shape: |world| {"));

    let replay = report
        .lines()
        .find_map(|line| line.split_once("replay: cargo x sim "));
    let (_, replay) = replay.unwrap_or_else(|| panic!("no replay: {report}"));
    let words: Vec<&str> = replay.split_whitespace().collect();
    assert!(words.contains(&"--set"), "{replay}");
    let again = text(&sim(&[&words[..], &["--brief"]].concat()));
    let verdict = format!("FAILED {checker} ");
    assert!(
        again.lines().any(|line| line.starts_with(&verdict)),
        "{again}"
    );
}

/// The events of a story that its failure names.
fn named_events(story: &str) -> Vec<&str> {
    let events = story.lines().filter_map(|line| line.split_once(" » "));
    events.map(|(_, event)| event).collect()
}

/// Small worlds, which have little left to shrink. The reference would find the bug before the checker under test.
const CALM: &str = "fault_phase=3000,crash_permille=0,lock_clients=0,lease_clients=0,sticky_read_clients=0,key_clients=5,skips_reference=1";

#[test]
fn a_failing_seed_tells_its_story_and_its_replay_tells_the_same() {
    let fault = "read-without-read-index";
    let output = sim(&["1", "--inject", fault, "--members", "3", "--set", CALM]);
    assert_eq!(output.status.code(), Some(1));
    let report = text(&output);
    let story = report.find("The promise (linearizable)");
    let story = &report[story.unwrap_or_else(|| panic!("no story: {report}"))..];
    let named = named_events(story);
    let is_write = |event: &&str| event.contains("done at revision");
    assert!(named.iter().any(is_write), "{story}");
    let last = named.last().expect("there is a write");
    assert!(last.contains(" gets from m") && !is_write(last), "{story}");

    let field = |name| story.lines().find_map(|it| it.trim().strip_prefix(name));
    let path = field("page:").expect("a story has a page").trim();
    let page = std::fs::read_to_string(path).expect("the page was written");
    assert_eq!(page.matches("' class='named'>").count(), named.len());
    let replay = field("replay: cargo x sim ").expect("a story has a replay");
    let again = text(&sim(&replay.split_whitespace().collect::<Vec<_>>()));
    assert!(again.ends_with(story), "{again}");
}

#[test]
fn a_story_shows_the_cause_of_the_failure_that_the_run_has_without_it() {
    for (seed, fault, cause) in [
        ("8", "renews-anywhere", "(renew lease "),
        ("2", "loses-watch-responses", "receives from m"),
        ("1", "vote-not-durable", " votes for m"),
        ("2", "checkpoint-without-leases", "wrote a checkpoint"),
        ("4", "drops-responses", " asks m"),
    ] {
        let run = |how| text(&sim(&[seed, "--inject", fault, how]));
        let (brief, story) = (run("--brief"), run("--story"));
        let verdict = |text: &str| {
            let verdict = text.lines().find(|line| line.starts_with("FAILED "));
            verdict.map(str::to_owned)
        };
        assert_eq!(verdict(&story), verdict(&brief));
        assert!(!brief.contains("The promise"), "{brief}");
        let shows = named_events(&story).iter().any(|it| it.contains(cause));
        assert!(shows, "{fault}: {story}");
    }
}

#[test]
fn a_passing_seed_is_not_shrunk() {
    let output = sim(&["shrink", "1", "--set", "fault_phase=500,key_clients=1"]);
    assert_eq!(output.status.code(), Some(0));
    assert!(text(&output).contains("seed 1 passes every check"));
}
