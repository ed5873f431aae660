//! Shrinks a failing seed. It removes scheduled faults and lowers the fault rates, the duration and the numbers of
//! clients, members and keys, for as long as the same checker fails in the same way. It then prints the story of the
//! smallest failing world, and formats that world as a scenario.

use std::io;
use std::time::Duration;

use crate::runner::child::{self, checker_of};
use crate::runner::parameters::{self, Parameter};
use crate::runner::run::SCHEDULED;
use crate::runner::world::{Options, World};
use crate::scenarios::source;

/// Prints the smallest failing run, its story and its scenario. Returns `false`, like any failing run.
pub(crate) fn shrink(seed: u64, options: &Options) -> io::Result<bool> {
    let run = |options: &Options| brief_report(seed, options);
    let Some(found) = Shrinking::begin(seed, options, &run)? else {
        println!("seed {seed} passes every check");
        return Ok(true);
    };
    let Shrinking {
        smallest,
        report,
        violation,
        runs,
        not_needed,
        ..
    } = found.finish()?;
    for what in not_needed {
        println!("not needed: {what}");
    }
    print!("{report}");
    print_story(seed, &smallest)?;
    let (before, after) = (World::draw(seed, options), World::draw(seed, &smallest));
    println!(
        "{runs} runs: weight {} of {}, {} faults of {}",
        weight(&after),
        weight(&before),
        after.schedule.len(),
        before.schedule.len()
    );
    let text = source::write(&after, &violation.checker, &violation.details);
    println!(
        "\nAs a row of a scenario table, to be named after the fact that it protects:\n\n{text}"
    );
    Ok(false)
}

/// Shrinks a seed that has failed, and prints the story of the smallest failing run.
pub(crate) fn tell_story(seed: u64, options: &Options) -> io::Result<()> {
    println!(
        "\nShrinking seed {seed} for its story, in at most {RUNS_MAX} runs (--brief skips this)"
    );
    let run = |options: &Options| brief_report(seed, options);
    match Shrinking::begin(seed, options, &run)? {
        Some(found) => print_story(seed, &found.finish()?.smallest),
        None => {
            println!("NOT DETERMINISTIC seed={seed}: now it passes");
            Ok(())
        }
    }
}

fn brief_report(seed: u64, options: &Options) -> io::Result<String> {
    child::run(&child::words(seed, options, &["--brief"])).map(|ran| ran.text)
}

/// Repeats a failing run for its story, and prints what follows its result.
fn print_story(seed: u64, options: &Options) -> io::Result<()> {
    let ran = child::run(&child::words(seed, options, &["--story"]))?;
    let from_result = ran.text.lines().skip_while(|it| !it.starts_with("FAILED "));
    from_result.skip(1).for_each(|line| println!("{line}"));
    eprint!("{}", ran.errors);
    Ok(())
}

/// How much there is in a world that can be removed.
fn weight(world: &World) -> u64 {
    let faults = 100 * world.schedule.len() as u64;
    let numbers = parameters::ALL
        .iter()
        .filter(|parameter| parameter.min.is_some());
    let numbers = numbers.map(|parameter| (parameter.get)(world));
    faults + numbers.sum::<u64>()
}

/// What failed. A smaller run has to fail in the same way.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Violation {
    checker: String,
    /// The first line of the details. It tells assertions apart, which all have one checker.
    details: String,
    at: Duration,
}

impl Violation {
    /// Of a failed run.
    fn of(report: &str) -> Option<Self> {
        let checker = checker_of(report)?.to_owned();
        let mut lines = report.lines();
        let verdict = lines.find(|line| line.starts_with("FAILED "));
        let seconds = verdict.and_then(|line| {
            let words = line.split_whitespace();
            let time = words.filter_map(|word| word.strip_prefix("t=")).next()?;
            time.strip_suffix('s')?.parse().ok()
        });
        Some(Self {
            checker,
            details: lines.next().unwrap_or_default().trim().to_owned(),
            at: Duration::from_secs_f64(seconds.unwrap_or(0.0)),
        })
    }

    fn is_same(&self, other: &Violation) -> bool {
        let place = |details: &str| details.split(" at ").last().unwrap_or_default().to_owned();
        self.checker == other.checker
            && (self.checker != "invariant" || place(&self.details) == place(&other.details))
    }
}

/// Makes a run.
type Run<'a> = dyn Fn(&Options) -> io::Result<String> + 'a;

/// The smallest run so far.
struct Shrinking<'a> {
    seed: u64,
    smallest: Options,
    report: String,
    violation: Violation,
    runs: u64,
    /// What was left out, step by step.
    not_needed: Vec<String>,
    run: &'a Run<'a>,
}

impl<'a> Shrinking<'a> {
    /// The original run. None if it passes.
    fn begin(seed: u64, options: &Options, run: &'a Run<'a>) -> io::Result<Option<Self>> {
        let report = run(options)?;
        let found = Violation::of(&report).map(|violation| Self {
            seed,
            smallest: options.clone(),
            report,
            violation,
            runs: 1,
            not_needed: Vec::new(),
            run,
        });
        Ok(found)
    }

    /// Shrinks until nothing more can go, or the limit of runs is reached.
    fn finish(mut self) -> io::Result<Self> {
        loop {
            let before = self.smallest.clone();
            self.end_early()?;
            self.leave_faults_out()?;
            for parameter in &parameters::ALL {
                self.lower(parameter)?;
            }
            if self.smallest == before || self.runs >= RUNS_MAX {
                return Ok(self);
            }
        }
    }

    /// The scheduled faults that are left: those of the first round, and those of the round that failed, which the
    /// report lists.
    fn faults(&self) -> Vec<(u64, String)> {
        let first = self.world().schedule;
        let first = first.iter().map(|fault| (fault.number, fault.to_string()));
        let later = self.report.lines().filter_map(|line| {
            let fault = line.strip_prefix(SCHEDULED)?;
            let number = fault.split_whitespace().nth(1)?.parse().ok()?;
            Some((number, fault.to_owned()))
        });
        first.chain(later).collect()
    }

    fn world(&self) -> World {
        World::draw(self.seed, &self.smallest)
    }

    /// Whether this run fails in the same way. Then it is the smallest.
    fn try_out(&mut self, options: Options, what: &str) -> io::Result<bool> {
        if self.runs >= RUNS_MAX || options == self.smallest {
            return Ok(false);
        }
        self.runs += 1;
        let report = (self.run)(&options)?;
        let violation = Violation::of(&report);
        let Some(violation) = violation.filter(|it| it.is_same(&self.violation)) else {
            return Ok(false);
        };
        self.not_needed.push(what.to_owned());
        (self.smallest, self.report, self.violation) = (options, report, violation);
        Ok(true)
    }

    /// Ends the fault phase right after the failure.
    fn end_early(&mut self) -> io::Result<()> {
        let world = self.world();
        let end = self.violation.at + Duration::from_millis(1);
        if end < world.fault_phase {
            let millis = u64::try_from(end.as_millis()).unwrap_or(u64::MAX);
            let options = self.with("fault_phase", millis);
            self.try_out(options, "what came later")?;
        }
        Ok(())
    }

    /// Leaves out many faults at once first, then fewer.
    fn leave_faults_out(&mut self) -> io::Result<()> {
        let mut many = self.faults().len();
        while many > 0 {
            let mut place = 0;
            loop {
                let schedule = self.faults();
                let Some(some) = schedule.get(place..(place + many).min(schedule.len())) else {
                    break;
                };
                if some.is_empty() {
                    break;
                }
                let mut options = self.smallest.clone();
                options
                    .without
                    .extend(some.iter().map(|(number, _)| number));
                options.without.sort_unstable();
                let what = match some {
                    [(_, fault)] => fault.clone(),
                    some => format!("{} faults", some.len()),
                };
                if !self.try_out(options, &what)? {
                    place += many;
                }
            }
            many /= 2;
        }
        Ok(())
    }

    /// Lowers a parameter as far as possible, by bisection.
    fn lower(&mut self, parameter: &Parameter) -> io::Result<()> {
        let Some(min) = parameter.min else {
            return Ok(());
        };
        let (mut low, mut high) = (min, (parameter.get)(&self.world()));
        while low < high {
            let options = self.with(parameter.name, low);
            let what = format!("{} above {low}", parameter.name);
            if self.try_out(options, &what)? {
                return Ok(());
            }
            // A smaller difference is not worth another run.
            if high - low <= 1.max(high / 8) {
                return Ok(());
            }
            low += (high - low).div_ceil(2);
            high = (parameter.get)(&self.world());
        }
        Ok(())
    }

    fn with(&self, name: &'static str, value: u64) -> Options {
        let mut options = self.smallest.clone();
        options.set.retain(|(set, _)| *set != name);
        options.set.push((name, value));
        options.set.sort_unstable();
        options
    }
}

/// The most runs of one shrinking. Most take a second.
const RUNS_MAX: u64 = 250;

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a fault and some parameters are there.
    fn report_of(seed: u64, options: &Options) -> String {
        let world = World::draw(seed, options);
        let needed = world.schedule.iter().any(|fault| fault.number == 3);
        let fails = needed && world.crash_permille >= 2 && world.key_clients >= 1;
        let long = world.fault_phase >= Duration::from_secs(9);
        match fails && long && world.members >= 3 {
            true => "FAILED durable seed=1 t=9.000000s\n  it is gone\n".to_owned(),
            false => "ok seed=1\n".to_owned(),
        }
    }

    #[test]
    fn a_run_shrinks_to_what_it_needs_to_fail() {
        let options = Options {
            set: vec![("key_clients", 6), ("crash_permille", 15), ("members", 5)],
            ..Options::default()
        };
        let is_full = |seed: &u64| {
            let schedule = World::draw(*seed, &options).schedule;
            (1..=16).all(|number| schedule.iter().any(|it| it.number == number))
        };
        let seed = (1..100).find(is_full).expect("a full plan");
        let run = |options: &Options| Ok(report_of(seed, options));
        let found = Shrinking::begin(seed, &options, &run).expect("runs are made");
        let found = found.expect("it fails").finish().expect("runs are made");
        let world = found.world();
        assert!(report_of(seed, &found.smallest).starts_with("FAILED durable"));
        assert_eq!(world.schedule.len(), 1);
        assert_eq!(world.schedule[0].number, 3);
        assert_eq!((world.key_clients, world.members), (1, 3));
        assert!((2..=3).contains(&world.crash_permille), "{world}");
        assert_eq!(
            (
                world.watch_clients,
                world.membership_clients,
                world.lease_clients
            ),
            (0, 0, 0)
        );
        assert!(world.fault_phase < Duration::from_secs(10), "{world}");
        assert!(found.runs <= RUNS_MAX);
        assert!(weight(&world) < weight(&World::draw(seed, &options)));
    }

    #[test]
    fn faults_of_the_failed_round_are_left_out_too() {
        let options = Options {
            hours: Some(1),
            ..Options::default()
        };
        let run = |options: &Options| {
            let left = (2001..=2003).filter(|number| !options.without.contains(number));
            let left: Vec<u64> = left.collect();
            let verdict = match left.contains(&2002) {
                true => "FAILED durable seed=1 t=150.0s\n  it is gone\n",
                false => "ok seed=1\n",
            };
            let scheduled = left.iter().map(|number| {
                format!("{SCHEDULED}fault {number} at 7ms for 3ms: checkpoints of m1 fail\n")
            });
            Ok(verdict.to_owned() + &scheduled.collect::<String>())
        };
        let found = Shrinking::begin(1, &options, &run).expect("runs are made");
        let found = found.expect("it fails").finish().expect("runs are made");
        let without = &found.smallest.without;
        assert!(
            without.contains(&2001) && without.contains(&2003),
            "{without:?}"
        );
        assert!(!without.contains(&2002), "{without:?}");
        assert_eq!(found.faults().len(), 1);
    }

    #[test]
    fn only_the_same_violation_counts() {
        let of = |report: &str| Violation::of(report).expect("it failed");
        let durable = of("world\nFAILED durable seed=1 t=2.500000s\n  gone\n");
        assert_eq!(durable.at, Duration::from_millis(2500));
        assert!(!durable.is_same(&of("FAILED sum seed=1 t=2s\n  less\n")));
        let panic = |place: &str| of(&format!("FAILED invariant t=1s\n  panicked at {place}\n"));
        assert!(!panic("a.rs:1").is_same(&panic("b.rs:1")));
        assert!(panic("a.rs:1").is_same(&panic("a.rs:1")));
    }
}
