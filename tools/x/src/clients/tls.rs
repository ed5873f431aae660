//! Generates certificates for one run, and starts clusters that require TLS and client certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use metastore_launcher::{Member, Process, clean_command, initial_cluster};

use super::Place;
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
            program: absolute(&place.program),
            etcdctl: tools::etcd()?.etcdctl,
        })
    }

    /// Starts a cluster without waiting for it. Files in `flags` are named from the folder.
    pub(super) fn start(&self, name: &str, size: usize, flags: &str) -> Result<Cluster, Failure> {
        let mut members = Vec::new();
        for index in 0..size {
            let name = format!("{name}-{index}");
            let member = Member::new(&self.program, &name, name.clone().into());
            let mut member = member.map_err(broken(&self.folder))?;
            member.scheme = "https";
            member.flags = format!("{SERVER} {flags}")
                .split_whitespace()
                .map(str::to_owned)
                .collect();
            members.push(member);
        }
        let initial = initial_cluster(&members);
        let endpoints: Vec<String> = members.iter().map(Member::client_url).collect();
        let start = |mut member: Member| {
            member.initial_cluster = Some(initial.clone());
            self.run(&member.name, &mut member.command())
        };
        Ok(Cluster {
            endpoints: endpoints.join(","),
            members: members.into_iter().map(start).collect::<Result<_, _>>()?,
        })
    }

    /// Starts a program in the folder. What it writes goes to `NAME.log`.
    pub(super) fn spawn(
        &self,
        name: &str,
        program: &Path,
        words: &str,
    ) -> Result<Process, Failure> {
        let mut command = clean_command(&absolute(program));
        self.run(name, command.args(words.split_whitespace()))
    }

    fn run(&self, name: &str, command: &mut Command) -> Result<Process, Failure> {
        let log = self.folder.join(format!("{name}.log"));
        Process::start(command.current_dir(&self.folder), &log).map_err(broken(&self.folder))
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

/// A relative path would be resolved in the folder in which the program runs.
fn absolute(program: &Path) -> PathBuf {
    program.canonicalize().unwrap_or_else(|_| program.into())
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
