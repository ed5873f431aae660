//! Generates certificates for one run, and starts clusters that require TLS and client certificates.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::Place;
use super::server::blank;
use crate::command::{Child, Failure, Outcome};
use crate::tools;

/// A folder with `ca.crt`, with `NAME.crt` and `NAME.key` for each owner, and with the data and logs of servers.
pub(super) struct Tls {
    pub(super) folder: PathBuf,
    program: PathBuf,
    etcdctl: PathBuf,
}

impl Tls {
    pub(super) fn new(place: &Place, name: &str) -> Result<Self, Failure> {
        let folder = place.built.join(name);
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).map_err(broken(&folder))?;
        let issue = |name: &str, subject: &str, words: &str| {
            let files = format!("-subj {subject} -keyout {name}.key -out {name}.crt");
            Child::new("openssl", &format!("{REQUEST} {files} {words}"))
                .inside(folder.clone())
                .run()
        };
        issue("ca", "/CN=ca", "-addext basicConstraints=critical,CA:TRUE")?;
        for name in COMMON_NAMES {
            issue(name, &format!("/O={GROUP}/CN={name}"), LEAF)?;
        }
        issue("nameless", "/O=nameless", LEAF)?;
        Ok(Self {
            folder,
            program: place.program.clone(),
            etcdctl: tools::etcd()?.etcdctl,
        })
    }

    /// Starts a cluster without waiting for it. Files in `flags` are named from the folder.
    pub(super) fn start(&self, name: &str, size: usize, flags: &str) -> Result<Cluster, Failure> {
        let urls: Vec<String> = free_addresses(2 * size)?
            .iter()
            .map(|address| format!("https://{address}"))
            .collect();
        let (clients, peers) = urls.split_at(size);
        let named = |(index, peer)| format!("{name}-{index}={peer}");
        let initial: Vec<String> = peers.iter().enumerate().map(named).collect();
        let mut members = Vec::new();
        for (index, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let member = format!("{name}-{index}");
            let words = format!(
                "--name={member} --data-dir={member} --initial-cluster={} \
                 --listen-client-urls={client} --advertise-client-urls={client} \
                 --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} {SERVER} {flags}",
                initial.join(",")
            );
            members.push(self.spawn(&member, &self.program, &words)?);
        }
        Ok(Cluster {
            endpoints: clients.join(","),
            members,
        })
    }

    /// Starts a program in the folder. What it writes goes to `NAME.log`.
    pub(super) fn spawn(
        &self,
        name: &str,
        program: &Path,
        words: &str,
    ) -> Result<Process, Failure> {
        let log = self.folder.join(format!("{name}.log"));
        let output = File::create(&log).map_err(broken(&log))?;
        // A relative path would be looked for in the folder.
        let program = program.canonicalize().unwrap_or_else(|_| program.into());
        blank(&program)
            .args(words.split_whitespace())
            .current_dir(&self.folder)
            .stdin(Stdio::null())
            .stdout(output.try_clone().map_err(broken(&log))?)
            .stderr(output)
            .spawn()
            .map(Process)
            .map_err(broken(&program))
    }

    /// Runs etcdctl, which waits for a cluster that is still starting.
    pub(super) fn etcdctl(&self, cluster: &Cluster, words: &str) -> Outcome {
        let words = format!("{words} --endpoints={} {ETCDCTL}", cluster.endpoints);
        Child::new(self.etcdctl.display().to_string(), &words)
            .inside(self.folder.clone())
            .run()
            .map_err(|failure| {
                Failure::new(format!("{failure}; logs are in {}", self.folder.display()))
            })
    }
}

pub(super) struct Cluster {
    /// The client URLs in the order of the members, with commas between.
    pub(super) endpoints: String,
    pub(super) members: Vec<Process>,
}

/// A running program. Dropping it ends it.
pub(super) struct Process(std::process::Child);

impl Process {
    pub(super) fn id(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if the process is gone already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Addresses nobody listens on now. All are held until all are known, so they differ.
pub(super) fn free_addresses(count: usize) -> Result<Vec<SocketAddr>, Failure> {
    (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<Vec<_>, _>>()
        .and_then(|held| held.iter().map(TcpListener::local_addr).collect())
        .map_err(|error| Failure::new(format!("no free port: {error}")))
}

pub(super) fn broken(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| Failure::new(format!("{}: {error}", path.display()))
}

/// No user is called `nobody`: it is for clients that log in with a password.
const COMMON_NAMES: [&str; 4] = ["server", "root", "carol", "nobody"];
/// Kubernetes grants this group all permissions. It has no meaning to etcd.
const GROUP: &str = "system:masters";
const REQUEST: &str =
    "req -x509 -config /dev/null -days 2 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256";
const LEAF: &str = "-CA ca.crt -CAkey ca.key -addext basicConstraints=critical,CA:FALSE \
    -addext extendedKeyUsage=serverAuth,clientAuth -addext subjectAltName=IP:127.0.0.1,DNS:localhost";
const SERVER: &str = "--client-cert-auth --trusted-ca-file=ca.crt --cert-file=server.crt --key-file=server.key \
    --peer-client-cert-auth --peer-trusted-ca-file=ca.crt --peer-cert-file=server.crt --peer-key-file=server.key";
const ETCDCTL: &str =
    "--cacert=ca.crt --cert=root.crt --key=root.key --dial-timeout=30s --command-timeout=30s";
