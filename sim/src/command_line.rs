//! Parses and runs the simulator's command line.

use std::process::{Command, ExitCode};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::error::ErrorKind;
use clap::{ArgGroup, Args, CommandFactory, Parser, Subcommand, value_parser};

use crate::runner::seeds::Limit;
use crate::runner::trace::Telling;
use crate::runner::world::{Options, World};
use crate::runner::{run, seeds, shrink};
use crate::{perf, scenarios};

/// Runs the command. The exit code is 0 if all checks passed, 1 if one failed, 2 for a wrong command line, and 3 if a
/// process could not be started.
pub(crate) fn main() -> ExitCode {
    match CommandLine::parse().run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("cannot run a seed in a process of its own: {error}");
            ExitCode::from(3)
        }
    }
}

/// Simulates MetaStore clusters under random faults. Without a subcommand, runs one seed or many.
#[derive(Debug, Parser)]
#[command(
    bin_name = "cargo x sim",
    after_help = "`--inject NAME` runs any command with a mutant from sim/mutants. `cargo x sim coverage [SEEDS]` reports \
                  which code the seeds execute, and `cargo x sim test` runs the simulator's own tests.",
    args_conflicts_with_subcommands = true,
    args_override_self = true,
    group = ArgGroup::new("limit").conflicts_with_all(["log", "story"])
)]
struct CommandLine {
    #[command(subcommand)]
    task: Option<Task>,
    /// The seed to run. By default, a random seed is picked and printed
    #[arg(conflicts_with_all = ["limit", "from", "meet_all"])]
    seed: Option<u64>,
    #[command(flatten)]
    output: Output,
    /// Report a failure without shrinking it or printing its story
    #[arg(long)]
    brief: bool,
    /// Run N seeds on all cores, and stop at the first failure
    #[arg(long, group = "limit", value_name = "N", value_parser = value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Run seeds for N minutes
    #[arg(long, group = "limit", value_name = "N", value_parser = value_parser!(u32).range(1..))]
    minutes: Option<u32>,
    /// Run seeds until this local time of day
    #[arg(long, group = "limit", value_name = "HH:MM", value_parser = limit_until)]
    until: Option<Limit>,
    /// The seed to start from with --seeds, --minutes or --until
    #[arg(long, requires = "limit", value_name = "SEED")]
    from: Option<u64>,
    /// Fail if any of the counted situations occurred in none of the seeds
    #[arg(long, requires = "limit")]
    meet_all: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, PartialEq, Eq, Subcommand)]
enum Task {
    /// Check determinism: run a seed in two processes, and compare the traces byte for byte
    Meta(OneSeed),
    /// Shrink a failing seed, and print the smallest failing world as a scenario
    Shrink(OneSeed),
    /// Run 300 seeds and print the situations that they reach
    Pr,
    /// Measure latency and throughput in virtual time
    Perf {
        #[arg(default_value_t = 1)]
        seed: u64,
    },
    /// Run a regression scenario, which recreates the conditions of a known bug
    Scenario {
        /// The name of a scenario, or `all`
        #[arg(value_parser = scenario_name)]
        name: String,
        /// Run only this seed
        seed: Option<u64>,
        /// Stop each scenario after the first worlds in which its situation occurred
        #[arg(long, conflicts_with = "seed")]
        quick: bool,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, PartialEq, Eq, Args)]
struct Output {
    /// Print every event
    #[arg(long, value_parser = ["full"])]
    log: Option<String>,
    /// Print the story of a failure without shrinking the world first
    #[arg(long, conflicts_with = "log")]
    story: bool,
}

impl Output {
    fn telling(&self) -> Telling {
        match (&self.log, self.story) {
            (Some(_), _) => Telling::Full,
            (None, true) => Telling::Story,
            (None, false) => Telling::Brief,
        }
    }
}

#[derive(Debug, PartialEq, Eq, Args)]
struct OneSeed {
    seed: u64,
    #[command(flatten)]
    options: Options,
}

impl CommandLine {
    /// Returns whether all checks passed.
    fn run(self) -> std::io::Result<bool> {
        if let Some(task) = self.task {
            return task.run();
        }
        let seed = self.seed.or(self.from).unwrap_or_else(fresh_seed);
        let telling = self.output.telling();
        // To shrink a run of hours takes hours.
        let tells = !self.brief && telling == Telling::Brief && self.options.hours.is_none();
        if let Some(limit) = self.limit() {
            return seeds::swarm(seed, limit, &self.options, (self.meet_all, tells));
        }
        let mut replay = vec![seed.to_string()];
        replay.extend(self.options.words());
        let world = World::draw(seed, &self.options);
        let passed = run::run(world, telling, &replay.join(" "));
        if !passed && tells {
            shrink::tell_story(seed, &self.options)?;
        }
        Ok(passed)
    }

    fn limit(&self) -> Option<Limit> {
        let time = |minutes| Limit::Time(Duration::from_secs(60) * minutes);
        let seeds = self.seeds.map(Limit::Seeds);
        seeds.or(self.minutes.map(time)).or(self.until)
    }
}

impl Task {
    fn run(self) -> std::io::Result<bool> {
        match self {
            Task::Meta(OneSeed { seed, options }) => seeds::meta(seed, &options),
            Task::Shrink(OneSeed { seed, options }) => shrink::shrink(seed, &options),
            Task::Pr => seeds::pull_request(),
            Task::Perf { seed } => Ok(perf::perf(seed)),
            Task::Scenario {
                name,
                seed,
                quick,
                output,
            } => match (scenarios::named(&name), seed) {
                (Some(scenario), Some(seed)) => Ok(scenario.run(seed, output.telling())),
                (Some(scenario), None) => seeds::scenario(scenario, quick),
                (None, None) if output.telling() == Telling::Brief => seeds::scenarios(quick),
                (None, _) => CommandLine::command()
                    .error(ErrorKind::ArgumentConflict, "`all` takes no arguments")
                    .exit(),
            },
        }
    }
}

fn scenario_name(name: &str) -> Result<String, String> {
    let known = name == "all" || scenarios::named(name).is_some();
    known.then(|| name.to_owned()).ok_or_else(|| {
        let names: Vec<&str> = scenarios::all().map(|it| it.name).collect();
        format!("the scenarios are {}", names.join(", "))
    })
}

fn limit_until(time: &str) -> Result<Limit, &'static str> {
    let now = local_time().ok_or("cannot run `date`")?;
    let left = until(time, &now).ok_or("not a time of the day")?;
    Limit::lasting(left).ok_or("no time is left")
}

/// How long it is until a time of the day, given as `06:00`; the time now is given with seconds.
fn until(then: &str, now: &str) -> Option<Duration> {
    let seconds = |time: &str| {
        let mut total = 0;
        let mut parts = time.split(':');
        for most in [24, 60, 60] {
            let part: u64 = parts.next().unwrap_or("0").parse().ok()?;
            total = total * 60 + Some(part).filter(|part| *part < most)?;
        }
        parts.next().is_none().then_some(total)
    };
    let day = 24 * 3600;
    let left = (seconds(then)? + day - seconds(now)?) % day;
    Some(Duration::from_secs(left))
}

/// The time of the day where this runs, which the standard library does not know.
fn local_time() -> Option<String> {
    let output = Command::new("date").arg("+%H:%M:%S").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.trim().to_owned())
}

/// A seed from the clock.
fn fresh_seed() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(1, |since| {
        u64::from(since.subsec_nanos()) + since.as_secs() % 1000 * 1_000_000_000
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Result<CommandLine, i32> {
        CommandLine::try_parse_from(["sim"].iter().chain(words)).map_err(|error| error.exit_code())
    }

    #[test]
    fn command_lines_are_parsed() {
        let one = |words: &[&str]| {
            let line = parse(words).expect("it is valid");
            assert_eq!(
                (&line.task, line.limit(), line.seed),
                (&None, None, Some(7))
            );
            (line.output.telling(), line.options)
        };
        assert_eq!(one(&["7"]), (Telling::Brief, Options::default()));
        assert_eq!(
            one(&["7", "--log", "full"]),
            (Telling::Full, Options::default())
        );
        assert_eq!(one(&["7", "--story"]), (Telling::Story, Options::default()));
        let task = |words: &[&str]| parse(words).ok()?.task;
        let meta = |options| Some(Task::Meta(OneSeed { seed: 1, options }));
        assert_eq!(task(&["meta", "1"]), meta(Options::default()));
        let silent = ["meta", "1", "--hours", "2", "--silent-loss"];
        let options = Options {
            hours: Some(2),
            silent_loss: true,
            ..Options::default()
        };
        assert_eq!(task(&silent), meta(options));
        let limit = |option, number| {
            let line = parse(&[option, number, "--from", "3"]).expect("it is valid");
            assert_eq!(
                (&line.task, line.from, line.meet_all),
                (&None, Some(3), false)
            );
            assert_eq!(line.options, Options::default());
            line.limit()
        };
        assert_eq!(limit("--seeds", "9"), Some(Limit::Seeds(9)));
        let two_minutes = Limit::Time(Duration::from_secs(120));
        assert_eq!(limit("--minutes", "2"), Some(two_minutes));
    }

    #[test]
    fn wrong_command_lines_exit_with_2() {
        for wrong in [
            &["--log", "short"][..],
            &["x"],
            &["1", "--story", "--log", "full"],
            &["1", "2"],
            &["1", "--seeds", "2"],
            &["--members", "0"],
            &["scenario", "nothing"],
            &["shrink"],
            &["shrink", "1", "--seeds", "2"],
            &["meta"],
            &["--hours", "0"],
            &["--from", "1"],
            &["1", "--from", "1"],
            &["--meet-all"],
            &["--fixed", "pr"],
            &["meta", "1", "--log", "full"],
            &["--seeds", "2", "--log", "full"],
            &["--minutes", "2", "--story"],
            &["--seeds", "2", "--minutes", "2"],
            &["--seeds", "0"],
            &["--minutes", "0"],
        ] {
            assert_eq!(parse(wrong).err(), Some(2), "{wrong:?}");
        }
    }

    #[test]
    fn a_time_of_the_day_is_at_most_a_day_away() {
        let seconds = |then, now| until(then, now).map(|left| left.as_secs());
        assert_eq!(seconds("06:00", "05:59:30"), Some(30));
        assert_eq!(seconds("06:00", "06:00:01"), Some(24 * 3600 - 1));
        let now = until("06:00", "06:00:00").expect("a time of the day");
        assert_eq!(Limit::lasting(now), None, "nothing would run");
        for wrong in ["6", "24:00", "06:60", "six", "06:00:00:00", ""] {
            let left = until(wrong, "00:00:00");
            assert_eq!(left.is_some(), wrong == "6", "{wrong}");
        }
    }

    #[test]
    fn the_arguments_of_options_parse_to_the_same_options() {
        let options = Options {
            silent_loss: true,
            fixed: true,
            members: Some(5),
            without: vec![1, 12],
            set: vec![("key_clients", 1), ("crash_permille", 0)],
            hours: Some(3),
            plain: false,
            counts: false,
        };
        let words = options.words();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        assert_eq!(parse(&words).map(|it| it.options), Ok(options));
    }
}
