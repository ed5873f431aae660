//! A server as a child process with its own data directory and ports.

use std::{
    env, fs,
    io::{self, Read},
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

pub use metastore_launcher::spawn;
use metastore_launcher::{Member, Process, check_health, log_tail};
use tempfile::TempDir;
use tonic::transport::{ClientTlsConfig, Endpoint};

use crate::connection::Connection;

/// A member, by default the only one of its cluster. Dropping it kills the process. If the test fails, the data is kept
/// and the end of the server's output is printed.
pub struct ServerProcess {
    pub(crate) member: Member,
    /// Holds `data/` and one log file for each start.
    folder: TempDir,
    /// Limit of the size of a file, in bytes.
    file_size_max: Option<u64>,
    /// Limit of open files and sockets.
    open_files_max: Option<u64>,
    /// Limit of its memory, in bytes.
    memory_max: Option<u64>,
    variables: Vec<(&'static str, &'static str)>,
    client_tls: Option<ClientTlsConfig>,
    starts: u32,
    process: Option<Process>,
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
        let folder = TempDir::new().expect("a temporary folder");
        let mut server = Self {
            member: Member::new(program, NAME, folder.path().join("data")).expect("free ports"),
            folder,
            file_size_max: None,
            open_files_max: None,
            memory_max: None,
            variables: Vec::new(),
            client_tls: None,
            starts: 0,
            process: None,
        };
        server.set_extra_flags(extra_flags);
        server
    }

    /// Makes all its URLs https, and adds these flags.
    pub fn use_tls(&mut self, flags: &[String]) {
        self.member.scheme = "https";
        self.member.flags.extend_from_slice(flags);
    }

    /// Gives [`Self::endpoint`] this TLS configuration.
    pub fn set_client_tls(&mut self, config: ClientTlsConfig) {
        self.client_tls = Some(config);
    }

    /// Sets its `--name`.
    pub fn named(mut self, name: &str) -> Self {
        self.set_name(name);
        self
    }

    /// Sets its `--name` for its next start.
    pub fn set_name(&mut self, name: &str) {
        name.clone_into(&mut self.member.name);
    }

    /// Sets the peer URL that it advertises, such as that of a proxy before [`Self::peer_address`].
    pub fn advertise_peer_url(&mut self, url: &str) {
        self.member.advertised_peer_url = Some(url.to_owned());
    }

    /// Leaves `--initial-advertise-peer-urls` out of its next starts, or gives it again.
    pub fn omit_peer_url(&mut self, omits: bool) {
        self.member.omits_peer_url = omits;
    }

    /// Runs a command of `metastore` on its data directory, which must succeed.
    pub fn run_on_data(&self, command: &str, flags: &[&str]) {
        let mut program = Command::new(program_under_test());
        let output = run_to_exit(program.arg(command).arg(self.data_dir()).args(flags));
        assert!(output.status.success(), "{output:?}");
    }

    /// Sets `--initial-cluster` and `--initial-cluster-state` for its next start.
    pub fn set_cluster(&mut self, members: &str, state: &'static str) {
        self.member.initial_cluster = Some(members.to_owned());
        self.member.initial_cluster_file = None;
        self.member.initial_cluster_state = state;
    }

    /// Sets `--initial-cluster-state auto` for its next start, with the members in this file.
    pub fn set_cluster_file(&mut self, path: &Path) {
        self.member.initial_cluster_file = Some(path.to_owned());
        self.member.initial_cluster_state = "auto";
    }

    /// Replaces the program for its next start.
    pub fn set_program(&mut self, program: PathBuf) {
        self.member.program = program;
    }

    /// Replaces the extra flags for its next start.
    pub fn set_extra_flags(&mut self, extra_flags: &[&str]) {
        self.member.flags = extra_flags.iter().map(|flag| (*flag).to_owned()).collect();
    }

    /// Sets an environment variable from the next start on.
    pub fn set_variable(&mut self, name: &'static str, value: &'static str) {
        self.variables.push((name, value));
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

    /// Runs it in a mount namespace of its own from its next start on, after these shell commands.
    pub fn mount(&mut self, commands: &str) {
        let [text, script] = ["text", "script"].map(|it| self.data_dir().with_file_name(it));
        let inner = format!(
            "{commands} && exec {} \"$@\"",
            program_under_test().display()
        );
        let outer =
            format!("#!/bin/sh\nexec unshare --map-root-user --mount sh -c '{inner}' sh \"$@\"");
        fs::write(&text, outer).expect("a file");
        // A file that this process has written cannot be executed while another test forks.
        assert!(
            run_to_exit(Command::new("install").args([&text, &script]))
                .status
                .success()
        );
        self.set_program(script);
    }

    /// Lets it find so many bytes of memory in its machine from its next start on. The result changes that while it runs.
    pub fn on_machine_with(&mut self, bytes: usize) -> impl Fn(usize) + use<> {
        let file = self.data_dir().with_file_name("meminfo");
        self.mount(&format!("mount --bind {} /proc/meminfo", file.display()));
        let resize = move |bytes: usize| {
            // A reader must never find the file empty, so the new text replaces one of the same length.
            let opened = fs::File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(&file);
            let text = format!("MemTotal: {:12} kB\n", bytes >> 10);
            opened
                .and_then(|mut it| io::Write::write_all(&mut it, text.as_bytes()))
                .expect("a file");
        };
        resize(bytes);
        resize
    }

    /// Whether its data directory has an identity.
    pub fn has_identity(&self) -> bool {
        self.data_dir().join("member/identity").exists()
    }

    /// Removes its data directory.
    pub fn wipe(&mut self) {
        assert!(self.process.is_none(), "the server runs");
        fs::remove_dir_all(self.data_dir()).expect("the data can be removed");
    }

    /// Starts the server and waits until it is healthy.
    pub fn start(&mut self) {
        self.spawn();
        self.wait_until_healthy();
    }

    /// Starts the server without waiting until it is ready.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the server runs already");
        self.starts += 1;
        let process = Process::start(&mut self.command(), &self.stderr_file());
        self.process = Some(process.unwrap_or_else(|error| panic!("{error}")));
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
        if self.member.scheme == "https" {
            return self.wait_until_ready();
        }
        let address = self.client_address();
        self.wait_until(START_LIMIT, || check_health(address, "/health"));
    }

    /// Starts a member whose store is full. As in etcd, NOSPACE outlasts a restart, so it does not become healthy.
    pub fn start_full(&mut self) {
        self.spawn();
        let address = self.client_address();
        self.wait_until(FULL_START_LIMIT, || {
            check_health(address, "/health?exclude=NOSPACE")
        });
    }

    /// Waits until it logs that its ports are open. A learner never becomes healthy.
    pub fn wait_until_ready(&mut self) {
        let log = self.stderr_file();
        self.wait_until(START_LIMIT, || match read_log(&log).contains(READY) {
            true => Ok(()),
            false => Err(io::Error::other(format!("it has not logged {READY:?}"))),
        });
    }

    fn wait_until(&mut self, limit: Duration, probe: impl FnMut() -> io::Result<()>) {
        let process = self.process.as_mut().expect("the server was started");
        let ready = process.wait_until(limit, probe);
        ready.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Waits until the process exits by itself.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let mut process = self.process.take().expect("the server runs");
        wait_with_timeout(&mut process.child, STOP_LIMIT)
    }

    /// Gives it another peer port from its next start on.
    pub fn move_peer_port(&mut self) {
        self.member.peer = free_addresses(1)[0];
    }

    /// Sends SIGKILL and waits until the process is gone.
    pub fn kill(&mut self) {
        drop(self.process.take().expect("the server runs"));
    }

    /// Sends SIGTERM and waits until the process exits.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal(libc::SIGTERM);
        self.wait_for_exit()
    }

    /// Its process id.
    pub fn pid(&self) -> i32 {
        let child = &self.process.as_ref().expect("the server runs").child;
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
        let process = self.process.as_mut().expect("the server was started");
        process.check_running().is_ok()
    }

    /// Whether it was started, and has not been stopped, killed or reaped since.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// If the process has exited by itself, forgets it and returns its exit status with the end of its log.
    pub fn reap(&mut self) -> Option<io::Error> {
        let exit = self.process.as_mut()?.check_running().err()?;
        self.process = None;
        Some(exit)
    }

    /// Keeps its data and its logs after the test, and returns their folder.
    pub fn keep(&mut self) -> &Path {
        self.folder.disable_cleanup(true);
        self.folder.path()
    }

    /// Connects a client. The server must be ready.
    pub async fn connect(&self) -> Connection {
        let opened = Connection::open_endpoint(self.endpoint()).await;
        opened.expect("a ready server")
    }

    /// Where and how its clients connect.
    pub fn endpoint(&self) -> Endpoint {
        let endpoint = Endpoint::from_shared(self.client_url()).expect("a URL");
        match self.client_tls.clone() {
            Some(config) => endpoint.tls_config(config).expect("valid certificates"),
            None => endpoint,
        }
    }

    /// The address that it serves clients on.
    pub fn client_address(&self) -> SocketAddr {
        self.member.client
    }

    /// The same as a URL.
    pub fn client_url(&self) -> String {
        self.member.client_url()
    }

    /// The peer URL that a member advertises.
    pub fn peer_url(&self) -> String {
        self.member.peer_url()
    }

    /// The address that it serves peers on.
    pub fn peer_address(&self) -> SocketAddr {
        self.member.peer
    }

    /// Its `--name`.
    pub fn name(&self) -> &str {
        &self.member.name
    }

    /// Its `--data-dir`.
    pub fn data_dir(&self) -> PathBuf {
        self.member.data_dir.clone()
    }

    /// Its stderr and stdout since its last start.
    pub fn stderr(&self) -> String {
        read_log(&self.stderr_file())
    }

    /// The command that starts this server. The child is killed when the thread that spawned it exits.
    pub fn command(&self) -> Command {
        let mut command = self.member.command();
        command.envs(self.variables.iter().copied());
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
        self.process = None;
        if thread::panicking() {
            eprintln!(
                "--- the data and the logs are kept in {}",
                self.keep().display()
            );
            eprintln!("--- the end of stderr of {}", self.member.program.display());
            eprintln!("{}", log_tail(&self.stderr_file()));
        }
    }
}

fn read_log(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Copies a directory with all its contents.
pub fn copy_directory(from: &Path, to: &Path) {
    let copied = run_to_exit(Command::new("cp").arg("-aT").args([from, to]));
    assert!(copied.status.success(), "{copied:?}");
}

/// All paths below a folder in order, with the content of each file. That of a folder is empty.
pub fn contents(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                found.push((path.clone(), Vec::new()));
                folders.push(path);
            } else {
                found.push((path.clone(), fs::read(&path).expect("a file")));
            }
        }
    }
    found.sort();
    found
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
    let status = wait_with_timeout(&mut child, COMMAND_LIMIT);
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

/// Different free loopback addresses, with ports that the kernel gives to no outgoing connection.
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    metastore_launcher::free_addresses(count).expect("free ports")
}

/// Two free ports.
pub fn free_ports() -> [u16; 2] {
    let addresses = free_addresses(2);
    [0, 1].map(|index: usize| addresses[index].port())
}

const NAME: &str = "one";
const START_LIMIT: Duration = Duration::from_secs(30);
/// A debug build takes 23 s of CPU time to replay and load a million keys on a 2 GHz core, which other tests share.
const FULL_START_LIMIT: Duration = Duration::from_secs(120);
const STOP_LIMIT: Duration = Duration::from_secs(20);
/// Enough for a debug build to restore a few hundred megabytes on a busy machine.
const COMMAND_LIMIT: Duration = Duration::from_secs(90);
const READY: &str = "serving client traffic";
