//! Runs many seeds, each in a child process, and implements the other commands that need several processes.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::runner::child::{self, NO_RESULT, Ran, checker_of};
use crate::runner::shrink;
use crate::runner::sometimes::{COVERED, Situation, Tally, without_counts};
use crate::runner::world::Options;
use crate::scenarios::{self, Scenario};

/// How many seeds to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    Seeds(u64),
    /// At most this many, and no more once a scenario's situation has occurred.
    UntilCovered(u64),
    Time(Duration),
}

impl Limit {
    /// Runs as many seeds as fit into `time`. Returns `None` if `time` is zero.
    pub(crate) fn lasting(time: Duration) -> Option<Self> {
        (!time.is_zero()).then_some(Limit::Time(time))
    }
}

/// Runs seeds from `first` onwards on all cores, until the limit is reached or a check fails. Prints the progress and
/// the rate.
///
/// With `meets_all`, or after many seeds without options, a situation that never occurred is also a failure. With
/// `tells`, a failing seed is shrunk and its story is printed.
pub(crate) fn swarm(
    first: u64,
    limit: Limit,
    options: &Options,
    (meets_all, tells): (bool, bool),
) -> io::Result<bool> {
    match limit {
        Limit::Seeds(count) | Limit::UntilCovered(count) => {
            println!("from seed {first}, {count} in all")
        }
        Limit::Time(time) => println!("from seed {first}, for {} seconds", time.as_secs()),
    }
    let words = |seed: u64| child::words(seed, options, &["--brief", "--counts"]);
    let swarm = SeedRuns::run(first, limit, &words, true)?;
    println!("{}", swarm.rate());
    if let Some((seed, report)) = swarm.found {
        print!("{report}");
        // A run without a result has no story, and each try might take minutes.
        if tells && checker_of(&report) != Some(NO_RESULT) {
            shrink::tell_story(seed, options)?;
        }
        return Ok(false);
    }
    if options.counts || meets_all || swarm.ran >= MANY_SEEDS {
        print!("{}", swarm.tally.table());
    }
    // Worlds with options cannot reach all situations.
    let drawn = Options {
        counts: false,
        ..options.clone()
    } == Options::default();
    let decided = |(situation, words): &&(Situation, &str)| {
        *situation == Situation::OrderFound && swarm.tally.times(words) > 0
    };
    if drawn && swarm.ran >= SOME_SEEDS && !Situation::ALL.iter().any(|it| decided(&it)) {
        println!("NO register search finished in {} seeds", swarm.ran);
        return Ok(false);
    }
    let never = swarm.tally.never();
    if never.is_empty() || !(meets_all || drawn && swarm.ran >= MANY_SEEDS) {
        return Ok(true);
    }
    for words in never {
        println!("NEVER in {} seeds: {words}", swarm.ran);
    }
    Ok(false)
}

/// What a change has to pass before it is merged. It also prints the situations that the seeds reach.
pub(crate) fn pull_request() -> io::Result<bool> {
    let options = Options {
        counts: true,
        ..Options::default()
    };
    swarm(1, Limit::Seeds(PULL_REQUEST_SEEDS), &options, (false, true))
}

/// Runs a seed twice, in two processes, and compares the full traces. Returns whether they are equal and all checks
/// passed.
pub(crate) fn meta(seed: u64, options: &Options) -> io::Result<bool> {
    let words = child::words(seed, options, &["--log", "full"]);
    let run = || child::run(&words).map(|ran| ran.text);
    let (one, other) = (run()?, run()?);
    let mut lines = one.lines().zip(other.lines()).enumerate();
    if let Some((number, (one, other))) = lines.find(|(_, (one, other))| one != other) {
        println!("NOT DETERMINISTIC seed={seed}: line {} differs", number + 1);
        println!("  {one}\n  {other}");
        return Ok(false);
    }
    if one.len() != other.len() {
        println!(
            "NOT DETERMINISTIC seed={seed}: {} and {} bytes",
            one.len(),
            other.len()
        );
        return Ok(false);
    }
    let lines = one.lines().count();
    println!(
        "equal seed={seed}: {lines} lines, {} bytes, twice the same",
        one.len()
    );
    if let Some(checker) = checker_of(&one) {
        println!("FAILED TWICE seed={seed}, in both runs: {checker} fails");
        return Ok(false);
    }
    Ok(true)
}

/// Runs the worlds of a scenario. With `is_quick`, it stops once the scenario's situation has occurred.
pub(crate) fn scenario(scenario: &Scenario, is_quick: bool) -> io::Result<bool> {
    let words = |seed: u64| {
        let name = scenario.name.to_owned();
        vec!["scenario".to_owned(), name, seed.to_string()]
    };
    let (first, last) = (*scenario.seeds.start(), *scenario.seeds.end());
    let limit = match is_quick {
        true => Limit::UntilCovered(last + 1 - first),
        false => Limit::Seeds(last + 1 - first),
    };
    let swarm = SeedRuns::run(first, limit, &words, false)?;
    if let Some((seed, report)) = swarm.found {
        println!("{}: FAILED in world {seed}", scenario.name);
        println!("  the bug was: {}", scenario.bug);
        print!("{report}");
        return Ok(false);
    }
    let (name, ran, times) = (scenario.name, swarm.ran, swarm.tally.times(COVERED));
    if times == 0 {
        println!("{name}: NEVER occurred in {ran} worlds");
        return Ok(false);
    }
    let issues = match scenario.etcd_issues {
        [] => String::new(),
        issues => format!("; etcd {issues:?}"),
    };
    println!("{name}: holds in {ran} worlds, where its situation occurred {times} times{issues}");
    Ok(true)
}

/// Runs all scenarios.
pub(crate) fn scenarios(is_quick: bool) -> io::Result<bool> {
    let mut all = true;
    for one in scenarios::all() {
        all &= scenario(one, is_quick)?;
    }
    Ok(all)
}

/// The results of many seeds.
struct SeedRuns {
    ran: u64,
    virtual_seconds: f64,
    started: Instant,
    /// The processor time of earlier children, such as the compiler that started this process.
    cpu_seconds_before: f64,
    told: Instant,
    /// The situations that occurred.
    tally: Tally,
    /// The lowest seed that failed, and its output.
    found: Option<(u64, String)>,
}

impl SeedRuns {
    /// Runs the arguments of one seed after the other until one fails.
    fn run(
        first: u64,
        limit: Limit,
        words: &(dyn Fn(u64) -> Vec<String> + Sync),
        prints_progress: bool,
    ) -> io::Result<Self> {
        let next = AtomicU64::new(first);
        let stop = AtomicBool::new(false);
        let started = Instant::now();
        let swarm = SeedRuns {
            ran: 0,
            virtual_seconds: 0.0,
            started,
            cpu_seconds_before: children_cpu_seconds(),
            told: started,
            tally: Tally::default(),
            found: None,
        };
        let done = Mutex::new((swarm, None));
        let work = || {
            while !stop.load(Ordering::Relaxed) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                let over = match limit {
                    Limit::Seeds(count) | Limit::UntilCovered(count) => {
                        seed >= first.saturating_add(count)
                    }
                    Limit::Time(time) => started.elapsed() >= time,
                };
                if over {
                    return;
                }
                let ended = child::run(&words(seed));
                let mut done = done.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
                match ended {
                    Ok(ran) => done.0.take(seed, &ran, prints_progress),
                    Err(error) => done.1 = Some(error),
                }
                let is_covered =
                    matches!(limit, Limit::UntilCovered(_)) && done.0.tally.times(COVERED) > 0;
                if is_covered || done.0.found.is_some() || done.1.is_some() {
                    stop.store(true, Ordering::Relaxed);
                }
            }
        };
        let cores = thread::available_parallelism().map_or(1, usize::from);
        thread::scope(|scope| {
            for _ in 0..cores {
                scope.spawn(work);
            }
        });
        let (swarm, error) = done
            .into_inner()
            .unwrap_or_else(|poisoned| poisoned.into_inner());
        error.map_or(Ok(swarm), Err)
    }

    fn take(&mut self, seed: u64, ran: &Ran, prints_progress: bool) {
        let Ran {
            text,
            errors,
            status,
        } = ran;
        self.ran += 1;
        self.virtual_seconds += virtual_seconds(text);
        self.tally.take(text);
        if prints_progress && self.told.elapsed() > PROGRESS {
            self.told = Instant::now();
            println!("{}", self.rate());
        }
        let is_lowest = self.found.as_ref().is_none_or(|(other, _)| seed < *other);
        if is_lowest && checker_of(text).is_some() {
            let text = without_counts(text);
            let report = format!("{text}{errors}seed {seed} ended with {status}\n");
            self.found = Some((seed, report));
        }
    }

    /// The number of seeds so far, and the rate.
    fn rate(&self) -> String {
        let seconds = self.started.elapsed().as_secs_f64();
        let cpu_minutes = (children_cpu_seconds() - self.cpu_seconds_before) / 60.0;
        format!(
            "{} seeds in {seconds:.1}s ({:.2} seeds/s), {:.2} hours of virtual time, {:.2} cluster-hours per CPU minute",
            self.ran,
            self.ran as f64 / seconds,
            self.virtual_seconds / 3600.0,
            self.virtual_seconds / 3600.0 / cpu_minutes.max(f64::MIN_POSITIVE),
        )
    }
}

fn virtual_seconds(verdict: &str) -> f64 {
    let field = verdict
        .split_whitespace()
        .find_map(|word| word.strip_prefix("virtual="));
    field
        .and_then(|field| field.strip_suffix('s')?.parse().ok())
        .unwrap_or(0.0)
}

/// The processor time of all finished children, from `/proc`.
fn children_cpu_seconds() -> f64 {
    const TICKS_PER_SECOND: f64 = 100.0;
    let accounts = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = accounts.rsplit(')').next().unwrap_or_default();
    let ticks = fields.split_whitespace().skip(13).take(2);
    ticks
        .filter_map(|field| field.parse::<f64>().ok())
        .sum::<f64>()
        / TICKS_PER_SECOND
}

/// This many seeds reach all situations, unless the worlds have become too tame.
const MANY_SEEDS: u64 = 1000;
/// In this many seeds at least one register search finishes. Otherwise that checker proves nothing.
const SOME_SEEDS: u64 = 20;
/// The seeds for a change that is to be merged.
const PULL_REQUEST_SEEDS: u64 = 300;
/// The time between two progress lines.
const PROGRESS: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::virtual_seconds;

    #[test]
    fn the_virtual_time_is_parsed_from_a_result() {
        assert_eq!(
            virtual_seconds("ok seed=1 members=3 virtual=12.500s events=9"),
            12.5
        );
        assert_eq!(virtual_seconds("FAILED durable"), 0.0);
    }
}
