//! A server as a child process with its own data directory and ports.

use std::{
    env,
    fs::{self, File},
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;

use crate::{connection::Connection, etcd_programs::clean_command, ports};

/// A member, by default of a cluster of one. Dropping it kills the process. If the test fails, the end of the
/// server's stderr is printed.
pub struct ServerProcess {
    program: PathBuf,
    extra_flags: Vec<String>,
    /// Has `data/` and one stderr file for each start.
    folder: TempDir,
    name: String,
    scheme: &'static str,
    client_port: u16,
    peer_port: u16,
    /// The advertised peer URL, if it is not the one it listens on.
    advertised_peer_url: Option<String>,
    /// `--initial-cluster` and its state; this member alone if not set.
    cluster: Option<(String, &'static str)>,
    /// Limit of the size of a file, in bytes.
    file_size_max: Option<u64>,
    /// Limit of open files and sockets.
    open_files_max: Option<u64>,
    /// Limit of its memory, in bytes.
    memory_max: Option<u64>,
    starts: u32,
    child: Option<Child>,
}

/// Exit status and output of a process.
#[derive(Debug)]
pub struct ProcessOutput {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

impl ServerProcess {
    /// A `metastore` that is not yet started.
    pub fn metastore(extra_flags: &[&str]) -> Self {
        Self::of(&program_under_test(), extra_flags)
    }

    /// Another program with etcd's flags, not yet started.
    pub fn of(program: &Path, extra_flags: &[&str]) -> Self {
        let [client_port, peer_port] = free_ports();
        Self {
            program: program.to_owned(),
            extra_flags: extra_flags.iter().map(|flag| (*flag).to_owned()).collect(),
            folder: TempDir::new().expect("a temporary folder"),
            name: NAME.to_owned(),
            scheme: "http",
            client_port,
            peer_port,
            advertised_peer_url: None,
            cluster: None,
            file_size_max: None,
            open_files_max: None,
            memory_max: None,
            starts: 0,
            child: None,
        }
    }

    /// Makes all its URLs https, and adds these flags.
    pub fn use_tls(&mut self, flags: &[String]) {
        self.scheme = "https";
        self.extra_flags.extend_from_slice(flags);
    }

    /// Sets its `--name`.
    pub fn named(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }

    /// Sets the peer URL that it advertises, such as that of a proxy before [`Self::peer_address`].
    pub fn advertise_peer_url(&mut self, url: &str) {
        self.advertised_peer_url = Some(url.to_owned());
    }

    /// Sets `--initial-cluster` and `--initial-cluster-state` for its next start.
    pub fn set_cluster(&mut self, members: &str, state: &'static str) {
        self.cluster = Some((members.to_owned(), state));
    }

    /// Replaces the program for its next start.
    pub fn set_program(&mut self, program: PathBuf) {
        self.program = program;
    }

    /// Replaces the extra flags for its next start.
    pub fn set_extra_flags(&mut self, extra_flags: &[&str]) {
        self.extra_flags = extra_flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    /// Limits the size of its files from its next start on; `None` for no limit.
    pub fn limit_file_size(&mut self, bytes: Option<u64>) {
        self.file_size_max = bytes;
    }

    /// Limits its open files and sockets from its next start on.
    pub fn limit_open_files(&mut self, files: u64) {
        self.open_files_max = Some(files);
    }

    /// Limits its memory from its next start on.
    pub fn limit_memory(&mut self, bytes: usize) {
        self.memory_max = Some(bytes as u64);
    }

    /// Removes its data directory.
    pub fn wipe(&mut self) {
        assert!(self.child.is_none(), "the server runs");
        fs::remove_dir_all(self.data_dir()).expect("the data can be removed");
    }

    /// Starts the server and waits until it is healthy.
    pub fn start(&mut self) {
        self.spawn();
        self.wait_until_healthy();
    }

    /// Starts the server without waiting until it is ready.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "the server runs already");
        self.starts += 1;
        let stderr = File::create(self.stderr_file()).expect("a file for stderr");
        let mut command = self.command();
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr);
        let child = spawn(&mut command);
        self.child =
            Some(child.unwrap_or_else(|error| panic!("{}: {error}", self.program.display())));
    }

    /// Runs the server, which must exit with an error.
    pub fn run_to_error(&mut self) -> ProcessOutput {
        let output = run_to_exit(&mut self.command());
        assert!(
            !output.status.success(),
            "the server succeeded where an error was expected: {output:?}"
        );
        output
    }

    /// Waits until `/health` says that it is healthy; with TLS, until it is ready.
    pub fn wait_until_healthy(&mut self) {
        if self.scheme == "https" {
            return self.wait_until_ready();
        }
        self.wait_for_health("/health");
    }

    /// The same for this path with its query.
    pub fn wait_for_health(&mut self, path: &str) {
        let deadline = Instant::now() + START_LIMIT;
        while !is_healthy(self.client_address(), path) {
            let child = self.child.as_mut().expect("the server was started");
            if let Some(status) = child.try_wait().expect("the child can be asked") {
                panic!(
                    "the server ended during its start with {status}:\n{}",
                    self.stderr()
                );
            }
            assert!(
                Instant::now() < deadline,
                "not healthy after {START_LIMIT:?}:\n{}",
                self.stderr()
            );
            thread::sleep(Duration::from_millis(2));
        }
    }

    /// Waits until it logs that it is ready. A learner never becomes healthy.
    pub fn wait_until_ready(&mut self) {
        let deadline = Instant::now() + START_LIMIT;
        while !self.stderr().contains("ready to serve client requests") {
            assert!(
                self.is_running(),
                "it ended during its start:\n{}",
                self.stderr()
            );
            assert!(Instant::now() < deadline, "not ready:\n{}", self.stderr());
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits until the process exits by itself.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("the server runs");
        wait_with_timeout(&mut child, STOP_LIMIT)
    }

    /// Gives it another peer port from its next start on.
    pub fn move_peer_port(&mut self) {
        [_, self.peer_port] = free_ports();
    }

    /// Sends SIGKILL and waits until the process is gone.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the server runs");
        child.kill().expect("the child can be killed");
        child.wait().expect("the child can be awaited");
    }

    /// Sends SIGTERM and waits until the process exits.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal(libc::SIGTERM);
        self.wait_for_exit()
    }

    /// Its process id.
    pub fn pid(&self) -> i32 {
        let child = self.child.as_ref().expect("the server runs");
        i32::try_from(child.id()).expect("a pid is small")
    }

    /// Sends a signal without waiting.
    pub fn signal(&self, signal: i32) {
        let pid = self.pid();
        // SAFETY: sends a signal to a child that has not been awaited, so the pid is still its own.
        let sent = unsafe { libc::kill(pid, signal) };
        assert_eq!(sent, 0, "the child can be signalled");
    }

    /// Whether the process has not exited by itself.
    pub fn is_running(&mut self) -> bool {
        let child = self.child.as_mut().expect("the server was started");
        child.try_wait().expect("the child can be asked").is_none()
    }

    /// Connects a client. The server must be ready.
    pub async fn connect(&self) -> Connection {
        let opened = Connection::open(self.client_address()).await;
        opened.expect("a ready server")
    }

    /// The address that it serves clients on.
    pub fn client_address(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.client_port))
    }

    /// The same as a URL.
    pub fn client_url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, self.client_port)
    }

    /// The peer URL that a member advertises.
    pub fn peer_url(&self) -> String {
        let own = || format!("{}://{}", self.scheme, self.peer_address());
        self.advertised_peer_url.clone().unwrap_or_else(own)
    }

    /// The address that it serves peers on.
    pub fn peer_address(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.peer_port))
    }

    /// Its `--name`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its `--data-dir`.
    pub fn data_dir(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Its stderr since its last start.
    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.stderr_file()).unwrap_or_default()).into_owned()
    }

    /// The command that starts this server. The child is killed when the thread that spawned it exits.
    pub fn command(&self) -> Command {
        let (client, peer) = (self.client_url(), self.peer_url());
        let alone = || (format!("{}={peer}", self.name), "new");
        let (members, state) = self.cluster.clone().unwrap_or_else(alone);
        let mut command = clean_command(&self.program);
        command
            .arg(format!("--name={}", self.name))
            .arg(format!("--data-dir={}", self.data_dir().display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!(
                "--listen-peer-urls={}://{}",
                self.scheme,
                self.peer_address()
            ))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={members}"))
            .arg(format!("--initial-cluster-state={state}"))
            .args(&self.extra_flags);
        kill_with_parent_thread(&mut command);
        // A write beyond this size fails, as on a full disk. It also sends SIGXFSZ, which ends a process that does
        // not handle it.
        if let Some(bytes) = self.file_size_max {
            limit(&mut command, libc::RLIMIT_FSIZE, bytes);
        }
        if let Some(files) = self.open_files_max {
            limit(&mut command, libc::RLIMIT_NOFILE, files);
        }
        if let Some(bytes) = self.memory_max {
            limit(&mut command, libc::RLIMIT_DATA, bytes);
        }
        command
    }

    fn stderr_file(&self) -> PathBuf {
        self.folder.path().join(format!("stderr.{}", self.starts))
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Both fail only if the child has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        if thread::panicking() {
            self.folder.disable_cleanup(true);
            eprintln!("--- the data is kept in {}", self.data_dir().display());
            let stderr = self.stderr();
            let shown: Vec<_> = stderr.lines().rev().take(STDERR_LINES_SHOWN).collect();
            eprintln!("--- the end of stderr of {}", self.program.display());
            for line in shown.iter().rev() {
                eprintln!("{line}");
            }
        }
    }
}

/// Runs a command until it exits by itself.
pub fn run_to_exit(command: &mut Command) -> ProcessOutput {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = spawn(command);
    let mut child = child.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let stdout = read_in_background(child.stdout.take().expect("stdout is a pipe"));
    let stderr = read_in_background(child.stderr.take().expect("stderr is a pipe"));
    let status = wait_with_timeout(&mut child, STOP_LIMIT);
    ProcessOutput {
        status,
        stdout: stdout.join().expect("stdout was read"),
        stderr: stderr.join().expect("stderr was read"),
    }
}

/// The `metastore` that cargo built for this test run, or the program in `METASTORE_TEST_PROGRAM`. A test that fails
/// with a real etcd there is wrong itself.
pub fn program_under_test() -> PathBuf {
    let named = env::var_os("METASTORE_TEST_PROGRAM");
    let program = named.or_else(|| env::var_os("CARGO_BIN_EXE_metastore"));
    let program =
        program.expect("run by `cargo test`, or with a program in METASTORE_TEST_PROGRAM");
    program.into()
}

fn read_in_background(mut from: impl Read + Send + 'static) -> thread::JoinHandle<String> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes).expect("a pipe can be read");
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// Waits until the child exits by itself. On a timeout, kills it and panics.
pub fn wait_with_timeout(child: &mut Child, limit: Duration) -> ExitStatus {
    let deadline = Instant::now() + limit;
    loop {
        if let Some(status) = child.try_wait().expect("the child can be asked") {
            return status;
        }
        if Instant::now() >= deadline {
            let _ = child.kill();
            let _ = child.wait();
            panic!("the process did not end within {limit:?}");
        }
        thread::sleep(Duration::from_millis(2));
    }
}

/// Has the kernel kill the child when the thread that spawned it exits, even by a panic.
pub fn kill_with_parent_thread(command: &mut Command) {
    // SAFETY: prctl is async-signal-safe and touches no memory of the parent.
    unsafe {
        command.pre_exec(|| {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(std::io::Error::last_os_error());
            }
            Ok(())
        });
    }
}

/// Sets a resource limit of the child.
fn limit(command: &mut Command, resource: libc::__rlimit_resource_t, most: u64) {
    let limit = libc::rlimit {
        rlim_cur: most,
        rlim_max: most,
    };
    // SAFETY: setrlimit is async-signal-safe and touches no memory of the parent.
    unsafe {
        command.pre_exec(move || {
            if libc::setrlimit(resource, &raw const limit) != 0 {
                return Err(std::io::Error::last_os_error());
            }
            Ok(())
        });
    }
}

/// Held while a process is spawned and while ports are tried. A forked child holds a copy of every open socket until
/// its exec, and would keep a port that is tried meanwhile.
static SPAWN_LOCK: Mutex<()> = Mutex::new(());

/// Spawns a process while no thread tries ports.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    let _no_ports_are_tried = SPAWN_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    command.spawn()
}

/// Different free loopback addresses, with ports that the kernel gives to no outgoing connection.
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    let _nothing_is_spawned = SPAWN_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let listeners = ports::reserve(count).expect("free ports");
    let address = |listener: &TcpListener| listener.local_addr().expect("a bound socket");
    listeners.iter().map(address).collect()
}

/// Two free ports.
pub fn free_ports() -> [u16; 2] {
    let addresses = free_addresses(2);
    [0, 1].map(|index: usize| addresses[index].port())
}

/// Sends `GET /health` over a plain socket.
fn is_healthy(address: SocketAddr, path: &str) -> bool {
    let Ok(mut stream) = TcpStream::connect_timeout(&address, Duration::from_secs(1)) else {
        return false;
    };
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let mut response = Vec::new();
    let exchanged = stream
        .set_read_timeout(Some(Duration::from_secs(2)))
        .and_then(|()| stream.write_all(request.as_bytes()))
        .and_then(|()| stream.read_to_end(&mut response));
    let response = String::from_utf8_lossy(&response);
    exchanged.is_ok()
        && response.starts_with("HTTP/1.1 200")
        && response.contains(r#""health":"true""#)
}

const NAME: &str = "one";
const START_LIMIT: Duration = Duration::from_secs(30);
const STOP_LIMIT: Duration = Duration::from_secs(20);
const STDERR_LINES_SHOWN: usize = 40;
