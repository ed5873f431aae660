//! Runs an unmodified etcdctl against one server.

use std::{
    io::{BufRead, BufReader, Read, Write},
    path::PathBuf,
    process::{Child, ChildStdin, Stdio},
    sync::mpsc::{Receiver, channel},
    thread,
    time::{Duration, Instant},
};

use crate::{
    etcd_programs::{clean_command, etcdctl},
    server_process::{ServerProcess, kill_with_parent_thread, spawn, wait_with_timeout},
};

/// A running server, and the etcdctl that connects to it.
pub struct Etcdctl {
    pub server: ServerProcess,
    program: PathBuf,
}

/// Result of a command: exit code, stdout, and the line on stderr that begins with `Error:`.
#[derive(Debug, PartialEq)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub error: String,
}

impl Etcdctl {
    /// Starts a new server.
    pub fn start() -> Self {
        let mut server = ServerProcess::metastore(&[]);
        server.start();
        Self {
            server,
            program: etcdctl(),
        }
    }

    /// Runs a command with `stdin` as its input. `arguments` are separated by spaces; `''` is an empty argument.
    pub fn run(&self, arguments: &str, stdin: &str) -> CommandOutput {
        let mut child = self.spawn(arguments);
        let mut input = child.stdin.take().expect("stdin is a pipe");
        input.write_all(stdin.as_bytes()).expect("etcdctl reads");
        drop(input);
        let output = child.wait_with_output().expect("etcdctl ends");
        let stderr = String::from_utf8_lossy(&output.stderr);
        let error = stderr.lines().find(|line| line.starts_with("Error:"));
        CommandOutput {
            code: output.status.code().expect("etcdctl exits"),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            error: error.unwrap_or_default().to_owned(),
        }
    }

    /// Asserts that the command succeeds and prints exactly `stdout`.
    pub fn prints(&self, arguments: &str, stdout: &str) {
        self.prints_with_input(arguments, "", stdout);
    }

    /// Like [`Self::prints`], but passes `stdin` to the command.
    pub fn prints_with_input(&self, arguments: &str, stdin: &str, stdout: &str) {
        let expected = CommandOutput {
            code: 0,
            stdout: stdout.to_owned(),
            error: String::new(),
        };
        assert_eq!(self.run(arguments, stdin), expected, "etcdctl {arguments}");
    }

    /// Asserts that the command fails with exactly this error.
    pub fn fails(&self, arguments: &str, error: &str) {
        let expected = CommandOutput {
            code: 1,
            stdout: String::new(),
            error: format!("Error: {error}"),
        };
        assert_eq!(self.run(arguments, ""), expected, "etcdctl {arguments}");
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub fn output(&self, arguments: &str) -> String {
        let said = self.run(arguments, "");
        assert_eq!(
            (said.code, said.error.as_str()),
            (0, ""),
            "etcdctl {arguments}: {said:?}"
        );
        said.stdout
    }

    /// Starts a command that runs until it is interrupted.
    pub fn start_command(&self, arguments: &str) -> RunningCommand {
        let mut child = self.spawn(arguments);
        let input = child.stdin.take().expect("stdin is a pipe");
        let stdout = child.stdout.take().expect("stdout is a pipe");
        let (sender, lines) = channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines() {
                // Fails only if the test ended before etcdctl.
                let _ = sender.send(line.expect("etcdctl prints text"));
            }
        });
        RunningCommand {
            arguments: arguments.to_owned(),
            child,
            input: Some(input),
            lines,
        }
    }

    /// Repeats the command until it prints exactly `stdout`. Panics if its output stays the same, and wrong, for 15
    /// seconds.
    pub fn eventually_prints(&self, arguments: &str, stdout: &str) {
        let mut changed = Instant::now();
        let mut printed = self.output(arguments);
        while printed != stdout {
            assert!(
                changed.elapsed() < TIMEOUT,
                "etcdctl {arguments}: still {printed:?}, not {stdout:?}"
            );
            thread::sleep(Duration::from_millis(50));
            let now = self.output(arguments);
            if now != printed {
                (changed, printed) = (Instant::now(), now);
            }
        }
    }

    fn spawn(&self, arguments: &str) -> Child {
        let endpoint = self.server.client_address().to_string();
        let arguments = arguments
            .split(' ')
            .map(|word| if word == "''" { "" } else { word });
        let mut command = clean_command(&self.program);
        command
            .args(["--endpoints", &endpoint])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        kill_with_parent_thread(&mut command);
        spawn(&mut command).expect("etcdctl starts")
    }

    /// Puts each key and value.
    pub fn put_all(&self, records: &[(&str, &str)]) {
        for (key, value) in records {
            self.prints(&format!("put {key} {value}"), "OK\n");
        }
    }
}

/// An etcdctl that is still running. Dropping it kills the process.
pub struct RunningCommand {
    arguments: String,
    child: Child,
    input: Option<ChildStdin>,
    lines: Receiver<String>,
}

impl RunningCommand {
    /// Returns the next line of its output. Panics on a timeout.
    pub fn next_line(&mut self) -> String {
        match self.lines.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(error) => {
                let _ = self.child.kill();
                let stderr = self.stderr();
                panic!(
                    "etcdctl {}: no line, {error}; stderr: {stderr}",
                    self.arguments
                )
            }
        }
    }

    /// Asserts that the next lines are these.
    pub fn prints(&mut self, expected: &[&str]) {
        let lines: Vec<_> = expected.iter().map(|_| self.next_line()).collect();
        assert_eq!(lines, expected, "etcdctl {}", self.arguments);
    }

    /// Asserts that it prints nothing for a short time.
    pub fn prints_nothing(&mut self) {
        let line = self.lines.recv_timeout(QUIET_TIME);
        assert!(
            line.is_err(),
            "etcdctl {} said {line:?} too early",
            self.arguments
        );
    }

    /// Writes a line to its stdin.
    pub fn write_line(&mut self, line: &str) {
        let input = self.input.as_mut().expect("its stdin is open");
        writeln!(input, "{line}").expect("etcdctl reads");
    }

    /// Sends SIGINT, as a terminal does, and asserts that it exits and prints nothing more. The exit status depends
    /// on the command.
    pub fn interrupt(self) {
        self.interrupt_allowing(|_| false);
    }

    /// Like [`Self::interrupt`], but it may have printed lines that are `allowed`.
    pub fn interrupt_allowing(mut self, allowed: impl Fn(&str) -> bool) {
        let pid = i32::try_from(self.child.id()).expect("a pid is small");
        // SAFETY: sends a signal to a child that has not been awaited, so the pid is still its own.
        let sent = unsafe { libc::kill(pid, libc::SIGINT) };
        assert_eq!(sent, 0, "the child can be signalled");
        wait_with_timeout(&mut self.child, TIMEOUT);
        let more: Vec<_> = self.lines.try_iter().filter(|it| !allowed(it)).collect();
        assert!(
            more.is_empty(),
            "etcdctl {} had more to say: {more:?}",
            self.arguments
        );
    }

    /// Waits until it exits by itself; returns its exit code and stderr.
    pub fn wait_for_exit(&mut self) -> (i32, String) {
        let status = wait_with_timeout(&mut self.child, TIMEOUT);
        (status.code().expect("etcdctl exits"), self.stderr())
    }

    fn stderr(&mut self) -> String {
        let mut text = String::new();
        if let Some(mut stderr) = self.child.stderr.take() {
            stderr
                .read_to_string(&mut text)
                .expect("etcdctl prints text");
        }
        text
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // Both fail only if the child has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the numeric value of the first field called `name` in a JSON text.
pub fn json_number(json: &str, name: &str) -> u64 {
    let start = json
        .find(&format!("\"{name}\":"))
        .unwrap_or_else(|| panic!("no {name} in {json}"))
        + name.len()
        + 3;
    let digits: String = json[start..]
        .chars()
        .take_while(char::is_ascii_digit)
        .collect();
    digits
        .parse()
        .unwrap_or_else(|error| panic!("{name} in {json}: {error}"))
}

/// Timeout for expected output.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for unexpected output. A shorter time only finds fewer errors.
const QUIET_TIME: Duration = Duration::from_millis(300);
