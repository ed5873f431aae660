//! Runs a program of `tools/faults`, which is driven by lines of text.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::server_process::spawn;

/// A running program. It exits at the end of its input.
pub struct LineProcess {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl LineProcess {
    /// Starts the program that `cargo x` has built under this name. `prepare` adds the arguments.
    pub fn start(name: &str, prepare: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../target/faults");
        let mut command = Command::new(folder.join(name));
        prepare(&mut command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = spawn(&mut command).unwrap_or_else(|it| panic!("{command:?}: {it}"));
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Self { child, output }
    }

    /// Sends a line.
    pub fn send(&mut self, line: &str) {
        writeln!(self.child.stdin.as_ref().expect("it is piped"), "{line}").expect("it runs");
    }

    /// Waits for a line.
    pub fn receive(&mut self) -> String {
        let line = (&mut self.output).lines().next();
        line.expect("it runs").expect("it prints text")
    }

    /// Sends a line, and waits for the answer.
    pub fn ask(&mut self, line: &str) -> String {
        self.send(line);
        self.receive()
    }

    /// Ends the input, and returns the rest of the output.
    pub fn finish(mut self) -> String {
        let mut rest = String::new();
        self.child.stdin = None;
        self.output
            .read_to_string(&mut rest)
            .expect("it prints text");
        rest.trim_end().into()
    }
}

impl Drop for LineProcess {
    fn drop(&mut self) {
        // This closes the input first.
        let _ = self.child.wait();
    }
}
