//! A member in this process, on unix sockets in a temporary directory.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};
use std::{iter, process, thread};

use metastore_server::config::{self, Action};
use metastore_server::server::{Server, Stopped};
use tempfile::TempDir;

use crate::request::Request;

/// A request counts as served when the member has been silent for this long, because streams never end.
const SILENCE: Duration = Duration::from_millis(10);
/// How long a response is read at most.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(500);

pub(crate) struct Member {
    dir: TempDir,
    /// Root's token, or empty without auth.
    token: String,
}

impl Member {
    /// Starts a member without auth. It compacts, so that the fuzzer's writes do not fill it.
    pub(crate) fn open() -> Self {
        Self::start("10s")
    }

    /// Starts a member with auth. It never compacts, because that would add to its raft log.
    pub(crate) fn guarded() -> Self {
        Self::start("0").with_auth()
    }

    fn start(retention: &str) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let path = dir.path().display();
        let flags = [
            format!("--data-dir={path}/data"),
            format!("--listen-client-urls=unix://{path}/client"),
            format!("--advertise-client-urls=unix://{path}/client"),
            format!("--listen-peer-urls=unix://{path}/peer"),
            format!("--initial-advertise-peer-urls=unix://{path}/peer"),
            format!("--initial-cluster=default=unix://{path}/peer"),
            format!("--auto-compaction-retention={retention}"),
            "--quota-backend-bytes=50000000".into(),
            "--cors=https://listed.example:443".into(),
            "--bcrypt-cost=4".into(),
            "--unsafe-no-fsync".into(),
        ];
        let flags = flags.into_iter().map(Into::into);
        let startup = config::parse(flags, iter::empty(), None, |it| std::fs::read_to_string(it));
        let Action::Run(mut config) = startup.expect("valid flags").action else {
            panic!("the flags start a member");
        };
        let server = Server::start(&mut config, |_| Ok(())).expect("a member");
        // The member has taken over SIGINT and SIGTERM from libFuzzer.
        thread::spawn(move || {
            if let Stopped::Signal(signal) = server.run() {
                process::exit(128 + signal);
            }
        });
        let token = String::new();
        Self { dir, token }
    }

    fn with_auth(mut self) -> Self {
        // No input will contain the random name of the directory.
        let root = format!(r#"{{"name":"root","password":"{}"}}"#, self.password());
        self.post("auth/user/add", &root);
        self.post("auth/role/add", r#"{"name":"root"}"#);
        self.post("auth/user/grant", r#"{"user":"root","role":"root"}"#);
        self.post("auth/enable", "{}");
        self.token = field(&self.post("auth/authenticate", &root), "token");
        self
    }

    fn password(&self) -> &str {
        let name = self.dir.path().file_name().and_then(|it| it.to_str());
        name.expect("a plain name")
    }

    /// Panics if the member does not respond.
    pub(crate) fn raft_index(&self) -> String {
        field(&self.post("maintenance/status", "{}"), "raftIndex")
    }

    /// Sends a request on a new connection, and reads its response.
    pub(crate) fn send(&self, request: &Request) {
        let (mut socket, start) = (self.connect(SILENCE), Instant::now());
        // The member may close the connection at any point.
        let _ = socket.write_all(&request.encode());
        let mut buffer = [0; 1 << 14];
        while start.elapsed() < RESPONSE_TIME_MAX && socket.read(&mut buffer).is_ok_and(|it| it > 0)
        {
        }
    }

    fn post(&self, path: &str, body: &str) -> String {
        let (mut socket, mut response) = (self.connect(Duration::from_secs(60)), String::new());
        let request = format!(
            "POST /v3/{path} HTTP/1.1\r\nconnection: close\r\nauthorization: {}\r\ncontent-length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        socket.write_all(request.as_bytes()).expect("a connection");
        socket.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        response
    }

    fn connect(&self, timeout: Duration) -> UnixStream {
        let socket = UnixStream::connect(self.dir.path().join("client")).expect("a listener");
        socket.set_read_timeout(Some(timeout)).expect("an option");
        socket.set_write_timeout(Some(timeout)).expect("an option");
        socket
    }
}

/// The text of a field in a JSON response.
fn field(response: &str, name: &str) -> String {
    let rest = response.split_once(&format!(r#""{name}":""#));
    let value = rest.and_then(|(_, rest)| rest.split('"').next());
    value
        .unwrap_or_else(|| panic!("no {name} in {response}"))
        .into()
}
