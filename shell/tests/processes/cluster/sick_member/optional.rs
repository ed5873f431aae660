//! A log, a backup directory or a scraper that hangs does not stop a member.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;

use metastore_test_support::server_process::{free_addresses, wait_with_timeout};

use super::*;

#[tokio::test]
async fn a_log_that_is_not_read_stops_neither_the_writes_nor_the_exit() {
    let server = ServerProcess::metastore(&[]);
    let mut child = spawn(server.command().stderr(Stdio::piped())).unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap());
    while !(&mut log)
        .lines()
        .next()
        .unwrap()
        .unwrap()
        .contains("serving client traffic")
    {}
    // Another writer fills the pipe, however little the member logs.
    let mut filler = Command::new("sh");
    let mut filler =
        spawn(filler.args(["-c", &format!("exec yes >/proc/{}/fd/2", child.id())])).unwrap();
    sleep(Duration::from_millis(500)).await;
    let client = JsonClient::new(&server.client_url());
    for name in ["a", "b", "c"] {
        // Changes of users are always logged.
        client.ok("RoleAdd", json!({"name": name})).await;
        put(&server, name, "v").await.unwrap();
    }
    rustix::process::kill_process(
        rustix::process::Pid::from_child(&child),
        rustix::process::Signal::TERM,
    )
    .unwrap();
    wait_with_timeout(&mut child, LIMIT);
    filler.kill().unwrap();
    filler.wait().unwrap();
}

#[tokio::test]
async fn a_backup_directory_that_hangs_is_reported_and_does_not_prevent_a_start() {
    let folder = TempDir::new().unwrap();
    let url = format!("--backup-url={}/hung-backups", folder.path().display());
    let mut server = ServerProcess::metastore(&[&url]);
    let disk = Disk::of(&mut server);
    disk.hang_at("/hung-backups");
    server.start();
    put(&server, "k", "v").await.unwrap();
    within(LIMIT, "the status names the backups", async || {
        let (_, report) = status(&server, "");
        let is_named = report["problems"].to_string().contains("The backups of");
        is_named.then_some(()).ok_or(server.stderr())
    })
    .await;
    disk.resume();
    logs(&server, "wrote a backup and checked it").await;
}

#[tokio::test]
async fn scrapers_that_hang_do_not_lock_out_the_liveness_probe() {
    let address = free_addresses(1)[0];
    let mut server =
        ServerProcess::metastore(&[&format!("--listen-metrics-urls=http://{address}")]);
    server.start();
    let _scrapers = Vec::from_iter((0..40).map(|_| TcpStream::connect(address).unwrap()));
    // A silent connection is closed after ten seconds anyway.
    let probe = tokio::time::timeout(Duration::from_secs(5), http_client::get(address, "/livez"));
    assert_eq!(probe.await.expect("an answer in time").0, 200);
}

#[test]
fn the_watchdog_is_fed_during_a_start_that_does_not_end() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    let cluster = Cluster::of(3, &[]);
    let mut command = cluster.members[0].command();
    command
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", "200000");
    let mut child = spawn(command.stderr(Stdio::null())).unwrap();
    let mut bytes = [0; 64];
    for _ in 0..5 {
        let length = socket.recv(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], b"WATCHDOG=1");
    }
    child.kill().unwrap();
    child.wait().unwrap();
}
