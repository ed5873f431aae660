//! Start and stop of a server: its log, `sd_notify`, and its exit status.

use std::{
    fs::{self, File},
    os::{
        linux::net::SocketAddrExt,
        unix::{
            net::{SocketAddr, UnixDatagram},
            process::ExitStatusExt,
        },
    },
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use metastore_test_support::{
    cluster::put,
    connection::single_threaded_runtime,
    etcd_programs::clean_command,
    server_process::{
        ServerProcess, free_ports, kill_with_parent_thread, spawn, wait_with_timeout,
    },
};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// A server that was started by its own command. Dropping it kills it.
struct Started {
    child: Child,
    log: PathBuf,
}

impl Started {
    fn by(command: &mut Command, folder: &TempDir) -> Self {
        let log = folder.path().join("log");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).expect("a file for the log"));
        let child = spawn(command).unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Self { child, log }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("a log")
    }

    fn wait_until_it_says(&mut self, what: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.log().contains(what) {
            let ended = self.child.try_wait().expect("the child can be asked");
            assert_eq!(ended, None, "{}", self.log());
            assert!(Instant::now() < deadline, "{what}: {}", self.log());
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn wait_for_exit(&mut self) -> ExitStatus {
        wait_with_timeout(&mut self.child, TIMEOUT)
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        // Both fail only if the child has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The occurrences of these messages in a log, in order.
fn occurrences<'a>(log: &str, messages: &[&'a str]) -> Vec<&'a str> {
    let logged = log.lines().map(|line| {
        let line: serde_json::Value = serde_json::from_str(line).expect("a line of JSON");
        line["msg"].as_str().expect("a message").to_owned()
    });
    let found = logged.filter_map(|line| {
        let mut found = messages.iter().filter(|message| line.contains(**message));
        found.next().copied()
    });
    found.collect()
}

#[test]
fn a_signal_stops_an_idle_server_and_its_log_shows_each_step() {
    let messages = [
        "starting an etcd server",
        "became leader at term",
        "elected leader",
        "ready to serve client requests",
        "received signal; shutting down",
        "closing etcd server",
        "closed etcd server",
    ];
    for signal in [libc::SIGTERM, libc::SIGINT] {
        let mut server = ServerProcess::metastore(&[]);
        let [second, _] = free_ports();
        let urls = format!(
            "--listen-client-urls={},http://127.0.0.1:{second}",
            server.client_url()
        );
        server.set_extra_flags(&[&urls]);
        server.start();
        server.signal(signal);
        let status = server.wait_for_exit();
        assert_eq!(status.signal(), Some(signal), "{status}");
        let ready = messages[3];
        let expected = [&messages[..4], &[ready], &messages[4..]].concat();
        assert_eq!(occurrences(&server.stderr(), &messages), expected);
    }
}

#[test]
fn sd_notify_reports_when_the_server_is_ready() {
    let folder = TempDir::new().expect("a temporary folder");
    let path = folder.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let server = ServerProcess::metastore(&[]);
    let mut started = Started::by(server.command().env("NOTIFY_SOCKET", &path), &folder);
    let mut bytes = [0; 64];
    let length = socket.recv(&mut bytes).expect("a word in time");
    assert_eq!(String::from_utf8_lossy(&bytes[..length]).trim(), "READY=1");
    assert!(started.log().contains("ready to serve client requests"));
    // After the notification the first request succeeds.
    let served = single_threaded_runtime().block_on(put(&server, "k", "v"));
    assert_eq!(served, Ok(()));
    started.wait_until_it_says("successfully notified init daemon");
}

/// An abstract socket has no file. systemd and container managers use one if they share no folder with the server.
#[test]
fn sd_notify_works_with_an_abstract_socket() {
    let folder = TempDir::new().expect("a temporary folder");
    let name = format!("metastore-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).expect("a name");
    let socket = UnixDatagram::bind_addr(&address).expect("a socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let server = ServerProcess::metastore(&[]);
    let mut command = server.command();
    command.env("NOTIFY_SOCKET", format!("@{name}"));
    let _started = Started::by(&mut command, &folder);
    let mut bytes = [0; 64];
    let length = socket.recv(&mut bytes).expect("a word in time");
    assert_eq!(&bytes[..length], b"READY=1");
}

#[test]
fn a_failed_sd_notify_is_logged_and_the_server_serves() {
    let folder = TempDir::new().expect("a temporary folder");
    let path = folder.path().join("no leader");
    let server = ServerProcess::metastore(&[]);
    let mut started = Started::by(server.command().env("NOTIFY_SOCKET", &path), &folder);
    started.wait_until_it_says("failed to notify init daemon");
    let served = single_threaded_runtime().block_on(put(&server, "k", "v"));
    assert_eq!(served, Ok(()));
}

/// The flags with which `unshare` makes a program the first process of a PID namespace, if the system allows it.
fn as_first_process() -> Option<&'static [&'static str]> {
    const WAYS: [&[&str]; 2] = [
        &["--fork", "--pid", "--kill-child"],
        &[
            "--user",
            "--map-root-user",
            "--fork",
            "--pid",
            "--kill-child",
        ],
    ];
    let works = |way: &&&[&str]| {
        let mut command = Command::new("unshare");
        command.args(**way).arg("true").stderr(Stdio::null());
        let ended = spawn(&mut command).and_then(|mut child| child.wait());
        ended.is_ok_and(|status| status.success())
    };
    WAYS.iter().find(works).copied()
}

/// The only child of a process.
fn child_of(parent: &Child) -> Pid {
    let parent = parent.id();
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"));
    let children = children.expect("the kernel lists children");
    let child = children.trim().parse().ok().and_then(Pid::from_raw);
    child.unwrap_or_else(|| panic!("one child was expected: {children:?}"))
}

/// The kernel ignores signals without a handler for the first process of a container, so it cannot exit by a signal.
#[test]
#[ignore = "needs the right to make a process namespace, which not every container has"]
fn the_first_process_of_a_container_exits_with_0_on_a_signal() {
    let way = as_first_process().expect("unshare makes a process namespace");
    let folder = TempDir::new().expect("a temporary folder");
    let server = ServerProcess::metastore(&[]);
    let inner = server.command();
    let mut command = clean_command(Path::new("unshare"));
    command
        .args(way)
        .arg(inner.get_program())
        .args(inner.get_args());
    kill_with_parent_thread(&mut command);
    let mut started = Started::by(&mut command, &folder);
    started.wait_until_it_says("ready to serve client requests");
    kill_process(child_of(&started.child), Signal::TERM).expect("it runs");
    let status = started.wait_for_exit();
    assert_eq!(status.code(), Some(0), "{status}: {}", started.log());
    assert!(started.log().contains("closed etcd server"));
}

const TIMEOUT: Duration = Duration::from_secs(20);
