//! Runs one seed in a child process. The child must finish in time, and its printed result must match its exit code.

use std::env;
use std::io::{self, Read};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::runner::world::Options;

/// The output of a child that exited or was killed.
pub(crate) struct Ran {
    /// Standard output. If the child gave no valid result, a line that says so is prepended.
    pub(crate) text: String,
    /// Standard error.
    pub(crate) errors: String,
    pub(crate) status: ExitStatus,
}

/// The command-line arguments for a seed with its options. `flags` control what the child prints.
pub(crate) fn words(seed: u64, options: &Options, flags: &[&str]) -> Vec<String> {
    let mut words = vec![seed.to_string()];
    words.extend(options.words());
    words.extend(flags.iter().map(ToString::to_string));
    words
}

/// Runs the simulator with these arguments. The child is killed if it takes far longer than any run does.
pub(crate) fn run(words: &[String]) -> io::Result<Ran> {
    let mut command = Command::new(env::current_exe()?);
    command.args(words);
    end(command, timeout(words))
}

/// The name of the checker that failed, or `None` if all checks passed. A run without a result yields [`NO_RESULT`].
pub(crate) fn checker_of(report: &str) -> Option<&str> {
    let verdict = |line: &str| line.starts_with("FAILED ") || line.starts_with("ok ");
    match report.lines().find(|line| verdict(line)) {
        Some(line) if line.starts_with("ok ") => None,
        Some(line) => line.split_whitespace().nth(1),
        None => Some(NO_RESULT),
    }
}

fn end(mut command: Command, timeout: Duration) -> io::Result<Ran> {
    command.stdin(Stdio::null());
    let mut process = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let (output, errors_read) = (process.stdout.take(), process.stderr.take());
    let errors_read = thread::spawn(move || all_of(errors_read));
    let (done, printed) = mpsc::channel();
    thread::spawn(move || done.send(all_of(output)));
    let (text, late) = match printed.recv_timeout(timeout) {
        Ok(text) => (text, false),
        Err(_) => {
            process.kill()?;
            (printed.recv().unwrap_or_default(), true)
        }
    };
    let status = process.wait()?;
    let errors = errors_read.join().unwrap_or_default();
    let disagrees = match checker_of(&text) {
        None => !status.success(),
        Some(checker) => checker == NO_RESULT || status.success(),
    };
    let text = match late || disagrees {
        false => text,
        true => {
            let late = match late {
                true => format!(" without an end within {}s,", timeout.as_secs()),
                false => String::new(),
            };
            format!("FAILED {NO_RESULT}{late} it ended with {status}\n{text}")
        }
    };
    Ok(Ran {
        text,
        errors,
        status,
    })
}

fn all_of(stream: Option<impl Read>) -> String {
    let mut bytes = Vec::new();
    // What cannot be read any more was not printed.
    let _ = stream.map(|mut stream| stream.read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Many times as long as a run takes on an idle processor.
fn timeout(words: &[String]) -> Duration {
    let hours = words.iter().skip_while(|word| *word != "--hours").nth(1);
    let hours: u64 = hours.and_then(|hours| hours.parse().ok()).unwrap_or(0);
    TIMEOUT + TIMEOUT_PER_HOUR * u32::try_from(hours).unwrap_or(u32::MAX)
}

/// The checker name that is reported for a run without a result.
pub(crate) const NO_RESULT: &str = "no-result";
const TIMEOUT: Duration = Duration::from_secs(300);
/// For each hour of virtual time.
const TIMEOUT_PER_HOUR: Duration = Duration::from_secs(300);

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, timeout: Duration) -> Ran {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        end(command, timeout).expect("there is a shell")
    }

    #[test]
    fn a_result_counts_if_the_exit_code_agrees() {
        let check = |script| {
            let ran = shell(script, TIMEOUT);
            checker_of(&ran.text).map(str::to_owned)
        };
        assert_eq!(check("echo ok seed=1"), None);
        let failed = check("echo world; echo FAILED bank seed=1; exit 1");
        assert_eq!(failed.as_deref(), Some("bank"));
        for wrong in [
            "echo ok seed=1; exit 3",
            "echo ok seed=1; kill -ABRT $$",
            "echo FAILED bank seed=1",
            "echo world",
            "exit 1",
        ] {
            assert_eq!(check(wrong).as_deref(), Some(NO_RESULT), "{wrong}");
        }
    }

    #[test]
    fn a_run_that_does_not_end_is_killed_and_fails() {
        let ran = shell("echo ok seed=1; exec sleep 60", Duration::from_millis(200));
        assert_eq!(checker_of(&ran.text), Some(NO_RESULT));
        assert!(ran.text.contains("without an end"), "{}", ran.text);
        assert!(!ran.status.success());
    }

    #[test]
    fn long_runs_have_more_time() {
        let of = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            timeout(&words)
        };
        assert_eq!(of(&["7"]), TIMEOUT);
        assert_eq!(of(&["7", "--hours", "2"]), 3 * TIMEOUT);
    }

    #[test]
    fn a_report_names_its_checker_and_one_without_a_result_is_a_failure() {
        let verdict = "FAILED durable seed=1 t=2s";
        assert_eq!(checker_of(&format!("world\n{verdict}\n")), Some("durable"));
        assert_eq!(checker_of("world\nok seed=1"), None);
        assert_eq!(checker_of("world\n"), Some(NO_RESULT));
    }
}
