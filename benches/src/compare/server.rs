//! Starts and stops the servers that are measured.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::client::request::{PreparedRequest, RangeOptions};
use crate::client::session::Target;
use crate::measurement::process::{self, Usage};
use crate::ports;
use crate::workloads::driver::{self, Plan};
use crate::workloads::kv::Workload;

/// A server program with its arguments, data directory and ports. Both servers take etcd's flags.
pub(crate) struct ServerConfig {
    binary: PathBuf,
    arguments: Vec<String>,
    directory: PathBuf,
    name: String,
    client: SocketAddr,
    peer: SocketAddr,
    /// Names and peer URLs of all initial members.
    initial_cluster: String,
}

/// A running server. Killed when dropped; [`stop`](Self::stop) ends it gracefully.
pub(crate) struct Server {
    child: Child,
    endpoint: SocketAddr,
    log: PathBuf,
    /// Time from the start of the process to its first successful linearizable read.
    pub(crate) first_response: Duration,
}

impl ServerConfig {
    /// Prepares a single server. `arguments` are added to the usual ones; data and log are stored in `directory`.
    pub(crate) fn new(binary: &Path, arguments: &[String], directory: PathBuf) -> io::Result<Self> {
        let mut alone = Self::cluster(binary, arguments, &directory, &["default"])?;
        Ok(alone.remove(0))
    }

    /// Like [`new`](Self::new), for the members of one cluster. Each has its own directory.
    pub(crate) fn cluster(
        binary: &Path,
        arguments: &[String],
        directory: &Path,
        names: &[&str],
    ) -> io::Result<Vec<Self>> {
        let mut magic = [0; 4];
        File::open(binary)?.read_exact(&mut magic)?;
        if magic != *b"\x7fELF" {
            // Otherwise the script would be measured instead of the server that it starts.
            let what = format!(
                "{} is a script; give the server program itself",
                binary.display()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        let mut members = Vec::new();
        for (name, ports) in names
            .iter()
            .zip(ports::reserve(2 * names.len())?.chunks_exact(2))
        {
            let directory = directory.join(name);
            std::fs::create_dir_all(&directory)?;
            members.push(Self {
                binary: binary.to_owned(),
                arguments: arguments.to_vec(),
                directory,
                name: (*name).to_owned(),
                client: ports[0].local_addr()?,
                peer: ports[1].local_addr()?,
                initial_cluster: String::new(),
            });
        }
        let peers = members
            .iter()
            .map(|member| format!("{}=http://{}", member.name, member.peer));
        let initial_cluster = peers.collect::<Vec<_>>().join(",");
        for member in &mut members {
            member.initial_cluster.clone_from(&initial_cluster);
        }
        Ok(members)
    }

    /// Removes all data.
    pub(crate) fn clear(&self) -> io::Result<()> {
        match std::fs::remove_dir_all(self.data()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Starts the server and waits until it is healthy.
    pub(crate) fn start(&self) -> io::Result<Server> {
        let start = Instant::now();
        let mut server = self.spawn()?;
        server.wait_until("respond", responds)?;
        server.first_response = start.elapsed();
        server.wait_until("be healthy", healthy)?;
        Ok(server)
    }

    /// Starts the server without waiting for it.
    pub(crate) fn spawn(&self) -> io::Result<Server> {
        let log = File::options().create(true).append(true).open(self.log())?;
        let (client, peer) = (
            format!("http://{}", self.client),
            format!("http://{}", self.peer),
        );
        let child = Command::new(&self.binary)
            .arg("--data-dir")
            .arg(self.data())
            .args(["--name", &self.name])
            .args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ])
            .args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ])
            .args(["--initial-cluster", &self.initial_cluster])
            .args(["--initial-cluster-token", CLUSTER_TOKEN])
            .args(["--initial-cluster-state", "new"])
            .args(["--quota-backend-bytes", QUOTA_BYTES])
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Server {
            child,
            endpoint: self.client,
            log: self.log(),
            first_response: Duration::ZERO,
        })
    }

    /// The client address.
    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.client
    }

    /// Total size of the data directory.
    pub(crate) fn data_bytes(&self) -> io::Result<u64> {
        directory_bytes(&self.data())
    }

    fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    fn log(&self) -> PathBuf {
        self.directory.join("log")
    }
}

impl Server {
    /// The client address.
    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.endpoint
    }

    /// The process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Processor time and memory of the process.
    pub(crate) fn usage(&self) -> io::Result<Usage> {
        process::usage(self.pid())
    }

    /// Stops the server gracefully. Kills it, with a message, if that takes too long.
    pub(crate) fn stop(mut self) -> io::Result<()> {
        process::end(self.pid(), false)?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.child.try_wait()?.is_none() {
            if Instant::now() >= deadline {
                eprintln!(
                    "process {} did not end within {STOP_TIMEOUT:?} and is killed",
                    self.pid()
                );
                process::end(self.pid(), true)?;
                self.child.wait()?;
                break;
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Kills the server and waits until its process has ended.
    pub(crate) fn kill(mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Waits until the server answers linearizable reads and is healthy.
    pub(crate) fn wait_healthy(&mut self) -> io::Result<()> {
        self.wait_until("respond", responds)?;
        self.wait_until("be healthy", healthy)
    }

    /// Fails with the end of the log if the server has exited.
    pub(crate) fn check_running(&mut self) -> io::Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => Err(self.error_with_log(&format!("the server ended with {status}"))),
        }
    }

    fn wait_until(
        &mut self,
        what: &str,
        reached: impl Fn(SocketAddr) -> io::Result<()>,
    ) -> io::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = reached(self.endpoint) {
            let ended = self.child.try_wait()?;
            if ended.is_none() && Instant::now() < deadline {
                std::thread::sleep(POLL);
                continue;
            }
            let how = ended.map_or_else(
                || "is still running".to_owned(),
                |status| format!("ended with {status}"),
            );
            return Err(
                self.error_with_log(&format!("the server did not {what} ({error}) and {how}"))
            );
        }
        Ok(())
    }

    /// Creates an error that includes the end of the log.
    fn error_with_log(&self, what: &str) -> io::Error {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().rev().take(20).collect();
        let tail = lines.into_iter().rev().collect::<Vec<_>>().join("\n");
        io::Error::other(format!("{what}:\n{tail}"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // After `stop` there is nothing to kill. The process id cannot have been reused before `try_wait` has reaped
        // the process.
        if matches!(self.child.try_wait(), Ok(None)) && self.child.kill().is_ok() {
            self.child.wait().ok();
        }
    }
}

/// Whether the server answers a linearizable read.
fn responds(endpoint: SocketAddr) -> io::Result<()> {
    let plan = Plan::at(Target {
        endpoint,
        server_pid: None,
        timeout: ANSWER_TIMEOUT,
    });
    let message =
        PreparedRequest::fixed_range(&endpoint.to_string(), b"0", b"", RangeOptions::default());
    let measurement = driver::run(&plan, &mut Workload::fixed(message))?;
    match measurement.failures.into_keys().next() {
        Some(failure) => Err(io::Error::other(failure.to_string())),
        None => Ok(()),
    }
}

/// Whether `/health` reports a healthy server.
fn healthy(endpoint: SocketAddr) -> io::Result<()> {
    let mut socket = TcpStream::connect(endpoint)?;
    socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    // Sent in one piece: the server may respond and close the connection after the first line.
    let request = format!("GET /health HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes())?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    if response.starts_with("HTTP/1.1 200 ") && response.contains(r#""health":"true""#) {
        Ok(())
    } else {
        Err(io::Error::other(format!(
            "/health returns {:?}",
            response.lines().next().unwrap_or_default()
        )))
    }
}

fn directory_bytes(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() {
            directory_bytes(&entry.path())?
        } else {
            metadata.len()
        };
    }
    Ok(bytes)
}

const POLL: Duration = Duration::from_millis(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Eight GiB: more than any comparison stores.
const QUOTA_BYTES: &str = "8589934592";
const CLUSTER_TOKEN: &str = "metastore-bench";

#[cfg(test)]
mod tests {
    use super::{ServerConfig, directory_bytes, healthy};
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::path::Path;

    #[test]
    fn a_script_is_rejected_as_server() {
        let directory = tempfile::tempdir().expect("a directory");
        let script = directory.path().join("etcd");
        std::fs::write(&script, "#!/bin/sh\n").expect("a script");
        let refused = ServerConfig::new(&script, &[], directory.path().join("x"))
            .err()
            .expect("it is refused");
        assert!(refused.to_string().contains("is a script"), "{refused}");
    }

    #[test]
    fn a_server_that_exits_at_once_is_reported_with_its_log() {
        let directory = tempfile::tempdir().expect("a directory");
        // `cat` rejects the flags and exits.
        let config = ServerConfig::new(Path::new("/bin/cat"), &[], directory.path().join("x"));
        let error = config
            .expect("a program")
            .start()
            .err()
            .expect("it is no server")
            .to_string();
        assert!(
            error.contains("ended with exit status: 1") && error.contains("--data-dir"),
            "{error}"
        );
    }

    #[test]
    fn the_size_of_a_directory_includes_subdirectories() {
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(directory.path().join("a")).expect("a directory");
        std::fs::write(directory.path().join("a/b"), [0; 30]).expect("a file");
        std::fs::write(directory.path().join("c"), [0; 4]).expect("a file");
        assert_eq!(
            directory_bytes(directory.path()).expect("the directory is readable"),
            34
        );
    }

    #[test]
    fn health_is_read_from_the_response() {
        for (response, expect) in [
            (
                "HTTP/1.1 200 OK\r\n\r\n{\"health\":\"true\",\"reason\":\"\"}",
                true,
            ),
            (
                "HTTP/1.1 503 Service Unavailable\r\n\r\n{\"health\":\"false\"}",
                false,
            ),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            let endpoint = listener.local_addr().expect("an address");
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().expect("a client");
                let mut request = [0; 1024];
                let length = socket.read(&mut request).expect("a request");
                socket
                    .write_all(response.as_bytes())
                    .expect("the client listens");
                request[..length].starts_with(b"GET /health HTTP/1.1\r\n")
            });
            assert_eq!(healthy(endpoint).is_ok(), expect);
            assert!(server.join().expect("the server ends"));
        }
    }
}
