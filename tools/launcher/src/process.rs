//! A child process that writes to a log file and is killed when it is dropped.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use crate::ports;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
const LOG_LINES_SHOWN: usize = 40;

/// A running child process. Dropping it kills the process and waits for it.
#[derive(Debug)]
pub struct Process {
    /// The child, for its id, signals and exit status.
    pub child: Child,
    log: PathBuf,
}

impl Process {
    /// Runs `command` and appends its stdout and stderr to `log`.
    ///
    /// # Errors
    /// Fails if the log file cannot be opened or the binary cannot be run. The error names the file.
    pub fn start(command: &mut Command, log: &Path) -> io::Result<Self> {
        let naming = |path: &Path, error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        };
        let output = File::options().create(true).append(true).open(log);
        let output = output.map_err(|error| naming(log, error))?;
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        let child =
            spawn(command).map_err(|error| naming(command.get_program().as_ref(), error))?;
        Ok(Self {
            child,
            log: log.to_owned(),
        })
    }

    /// Checks that the process has not exited.
    ///
    /// # Errors
    /// The error has the exit status and the end of the log.
    pub fn check_running(&mut self) -> io::Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => Err(self.error(&format!("the server exited with {status}"))),
        }
    }

    /// Calls `probe` until it succeeds.
    ///
    /// # Errors
    /// Fails with the end of the log if the process exits first, or if `timeout` passes.
    pub fn wait_until(
        &mut self,
        timeout: Duration,
        mut probe: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        while let Err(error) = probe() {
            self.check_running()?;
            if Instant::now() >= deadline {
                return Err(self.error(&format!(
                    "the server is not ready after {timeout:?} ({error})"
                )));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn error(&self, what: &str) -> io::Error {
        io::Error::other(format!("{what}:\n{}", log_tail(&self.log)))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The last lines of a log file, or an empty string if it cannot be read.
pub fn log_tail(log: &Path) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
}

/// A command without the caller's `ETCD*` and `METASTORE_*` variables, which would change what the binary does.
///
/// `ETCD_VALUE_MEMORY_BYTES` is kept, so that a test can be repeated with values on disk. It is the server's own variable
/// because it must also reach the servers that other projects' test suites start. etcd only warns of it.
pub fn clean_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        let is_setting = text.starts_with("ETCD") || text.starts_with("METASTORE_");
        if is_setting && text != "ETCD_VALUE_MEMORY_BYTES" {
            command.env_remove(&name);
        }
    }
    command
}

/// Like [`Command::spawn`], but never runs while another thread looks for free ports.
///
/// # Errors
/// Fails if the binary cannot be run.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    let _no_ports_are_tried = ports::lock();
    command.spawn()
}
