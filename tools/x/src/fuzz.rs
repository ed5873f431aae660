//! Implements `cargo x fuzz`. It runs one target with its output shown, or many targets in parallel, one per CPU core.

use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use crate::command::{Child, Failure, Outcome, at_root};
use crate::tools;
use crate::verbs::{misuse, words};

/// The one target that needs the server, whose instrumented build takes longer than all the others together.
const SERVER_TARGET: &str = "client_requests";

pub(crate) fn fuzz(arguments: &[String]) -> Outcome {
    let (name, each) = task(arguments)?;
    let bin = tools::CARGO_FUZZ.path()?;
    let known = cargo_fuzz(&bin, "list").output()?;
    let targets: Vec<&str> = known.lines().map(str::trim).collect();
    match name {
        "build" => build(&bin),
        "all" | "core" => {
            let core = targets.into_iter().filter(|it| *it != SERVER_TARGET);
            all(&bin, &Vec::from_iter(core), each)?;
            match name {
                "all" => run(&bin, SERVER_TARGET, each).run(),
                _ => Ok(()),
            }
        }
        name if targets.contains(&name) => run(&bin, name, each).run(),
        _ => {
            let message = format!("no fuzz target {name:?}; there is: {}", targets.join(" "));
            Err(misuse(message))
        }
    }
}

/// Parses the arguments into the target's name and the time per target.
fn task(arguments: &[String]) -> Result<(&str, Duration), Failure> {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["--minutes", minutes] => Ok(("all", 60 * parse_seconds(minutes)?)),
        [name, "--minutes", minutes] => Ok((name, 60 * parse_seconds(minutes)?)),
        [name] => Ok((name, SECONDS)),
        [name, seconds] => Ok((name, parse_seconds(seconds)?)),
        _ => Err(misuse("expected the name of a target, core, or all")),
    }
}

/// Builds the targets of the core without running them.
fn build(bin: &Path) -> Outcome {
    cargo_fuzz(bin, "build --target-dir target/fuzz").run()
}

/// Runs the targets in parallel, each on its own core and with its own log. A failing target does not stop the others.
fn all(bin: &Path, targets: &[&str], each: Duration) -> Outcome {
    build(bin)?;
    std::fs::create_dir_all(at_root(LOGS))
        .map_err(|error| Failure::new(format!("cannot make {LOGS}: {error}")))?;
    let waiting = Mutex::new(targets.iter());
    let failed = Mutex::new(Vec::new());
    let next = || {
        waiting
            .lock()
            .expect("nobody panics with it")
            .next()
            .copied()
    };
    let work = || {
        while let Some(target) = next() {
            if !in_background(bin, target, each) {
                failed.lock().expect("nobody panics with it").push(target);
            }
        }
    };
    let at_once = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(work);
        }
    });
    let failed = failed.into_inner().expect("nobody panics with it");
    match failed.as_slice() {
        [] => Ok(()),
        failed => Err(Failure::new(format!("failed: {}", failed.join(" ")))),
    }
}

/// Runs a target with its output in a log. Prints the summary line, or the end of the log if the target failed.
fn in_background(bin: &Path, target: &str, each: Duration) -> bool {
    let log = at_root(LOGS).join(target).with_extension("log");
    let outcome = run(bin, target, each).run_into(&log);
    let text = std::fs::read(&log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    match outcome {
        Ok(()) => println!("{target}: {}", last_word(&text)),
        Err(ref failure) => {
            let lines: Vec<&str> = text.lines().collect();
            let from = lines.len().saturating_sub(LINES_SHOWN);
            println!("{target}: {failure}\n{}", lines[from..].join("\n"));
            println!("{target}: all of it is in {}", log.display());
        }
    }
    outcome.is_ok()
}

/// Returns libFuzzer's final line, which says how many inputs were run.
fn last_word(log: &str) -> &str {
    let done = log.lines().rev().find(|line| line.starts_with("Done "));
    done.unwrap_or("ended without a word")
}

fn run(bin: &Path, target: &str, each: Duration) -> Child {
    let (features, flags) = match target {
        // It covers so much code that naming new functions and ranking rare features would take most of its time.
        SERVER_TARGET => ("--features server", "-print_funcs=0 -entropic=0"),
        _ => ("", ""),
    };
    cargo_fuzz(bin, "run --target-dir target/fuzz")
        .arguments(&words(features))
        .argument(target)
        .argument("--")
        .arguments(&words(flags))
        .argument(format!("-max_total_time={}", each.as_secs()))
}

/// Runs cargo-fuzz on the nightly toolchain if there is one. Otherwise it uses the pinned toolchain with
/// `RUSTC_BOOTSTRAP`, which enables nightly's flags.
fn cargo_fuzz(bin: &Path, verb: &str) -> Child {
    let (word, rest) = verb.split_once(' ').unwrap_or((verb, ""));
    let bin = bin.display().to_string();
    let nightly = Child::new("rustup", "run nightly rustc --version").succeeds();
    let child = if nightly {
        Child::new("rustup", "run nightly").argument(bin)
    } else {
        Child::new(bin, "").variable("RUSTC_BOOTSTRAP", "1")
    };
    child
        .arguments(&["fuzz".to_owned(), word.to_owned()])
        .arguments(&words("--fuzz-dir fuzz"))
        .arguments(&words(rest))
}

fn parse_seconds(text: &str) -> Result<Duration, Failure> {
    match text.parse() {
        Ok(seconds) if seconds > 0 => Ok(Duration::from_secs(seconds)),
        _ => Err(misuse(format!("expected a length of time, got {text:?}"))),
    }
}

/// The default time per target.
const SECONDS: Duration = Duration::from_secs(60);
/// The folder for the logs of targets that run in parallel.
const LOGS: &str = "target/fuzz/logs";
/// How many lines of a failed target's log are printed.
const LINES_SHOWN: usize = 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_a_positive_number_of_seconds() {
        assert_eq!(parse_seconds("7"), Ok(Duration::from_secs(7)));
        for wrong in ["0", "-1", "1m", ""] {
            assert!(
                parse_seconds(wrong).is_err_and(|it| it.code == 2),
                "{wrong}"
            );
        }
    }

    #[test]
    fn fuzzing_takes_seconds_or_minutes_for_each_target() {
        let task = |text: &str| {
            let words = words(text);
            task(&words).map(|(name, each)| (name.to_owned(), each.as_secs()))
        };
        assert_eq!(task("txn_checks"), Ok(("txn_checks".to_owned(), 60)));
        assert_eq!(task("all 20"), Ok(("all".to_owned(), 20)));
        assert_eq!(task("--minutes 3"), Ok(("all".to_owned(), 180)));
        assert_eq!(task("all --minutes 2"), Ok(("all".to_owned(), 120)));
        assert!(task("").is_err_and(|it| it.code == 2));
        assert!(task("all --minutes 0").is_err_and(|it| it.code == 2));
    }

    #[test]
    fn the_last_word_of_a_log_is_how_much_was_run() {
        let log = "#1 INITED\nDone 7 runs in 2 second(s)\nstat::peak 3\n";
        assert_eq!(last_word(log), "Done 7 runs in 2 second(s)");
        assert_eq!(last_word("==1== ERROR"), "ended without a word");
    }
}
