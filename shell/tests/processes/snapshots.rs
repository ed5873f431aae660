//! Saving and restoring snapshots, backups, and migration between clusters.

mod backups;
mod compressed;
mod conversion;
mod etcd_tools;
mod memory;
mod migrate;
mod restore;

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest,
};
use metastore_test_support::connection::Connection;
use metastore_test_support::etcd_programs::{clean_command, etcdctl};
use metastore_test_support::server_process::{ServerProcess, program_under_test, run_to_exit};

/// Where commands run.
struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, program: &Path, arguments: &str) -> Command {
        let mut command = clean_command(program);
        command
            .args(arguments.split_whitespace())
            .current_dir(&self.0);
        command
    }

    /// The output of a command that succeeds. The load of the test goes on meanwhile.
    async fn run(&self, program: &Path, arguments: &str) -> String {
        let mut command = self.command(program, arguments);
        let output = tokio::task::spawn_blocking(move || run_to_exit(&mut command))
            .await
            .unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        output.stdout
    }

    async fn metastore(&self, arguments: &str) -> String {
        self.run(&program_under_test(), arguments).await
    }

    /// Commands are separated by `;`.
    async fn etcdctl(&self, server: &ServerProcess, user: &str, commands: &str) -> String {
        let mut output = String::new();
        for command in commands.split(';') {
            output += &self
                .run(
                    &etcdctl(),
                    &format!(
                        "--endpoints {} --user={user} {command}",
                        server.client_url()
                    ),
                )
                .await;
        }
        output
    }

    #[track_caller]
    fn fails(&self, arguments: &str, expected: &str) {
        let output = run_to_exit(&mut self.command(&program_under_test(), arguments));
        assert!(
            output.status.code() == Some(1) && format!("{output:?}").contains(expected),
            "{arguments}: {output:?}"
        );
    }

    async fn save(&self, server: &ServerProcess, name: &str) {
        self.metastore(&format!(
            "snapshot save {name} --endpoints 127.0.0.1:1,{}",
            server.client_url()
        ))
        .await;
    }

    /// Restores a member with `tool`, and starts it.
    async fn restore(
        &self,
        tool: &Path,
        arguments: &str,
        mut member: ServerProcess,
    ) -> ServerProcess {
        self.run(tool, &restore_command(&member, arguments)).await;
        member.start();
        member
    }

    async fn restored(&self, arguments: &str) -> ServerProcess {
        self.restore(
            &program_under_test(),
            arguments,
            ServerProcess::metastore(&[]),
        )
        .await
    }
}

fn restore_command(member: &ServerProcess, arguments: &str) -> String {
    let (name, url, dir) = (member.name(), member.peer_url(), member.data_dir());
    format!(
        "snapshot restore --name {name} --data-dir {} --initial-advertise-peer-urls {url} --initial-cluster {name}={url} {arguments}",
        dir.display()
    )
}

fn started(program: &Path, flags: &[&str]) -> ServerProcess {
    let mut server = ServerProcess::of(program, flags);
    server.start();
    server
}

/// The revision and its HashKV. 0 is the newest.
async fn hash(server: &ServerProcess, revision: i64) -> (i64, u32) {
    let response = server
        .connect()
        .await
        .maintenance
        .hash_kv(HashKvRequest { revision })
        .await
        .unwrap()
        .into_inner();
    (response.hash_revision, response.hash)
}

async fn compact(server: &ServerProcess, revision: i64) {
    server
        .connect()
        .await
        .kv
        .compact(CompactionRequest {
            revision,
            physical: true,
        })
        .await
        .unwrap();
}

async fn grant(server: &ServerProcess, id: i64, ttl: i64) {
    server
        .connect()
        .await
        .lease
        .lease_grant(LeaseGrantRequest { id, ttl })
        .await
        .unwrap();
}

/// The TTL of a lease and the number of its keys.
async fn lease(server: &ServerProcess, id: i64) -> (i64, usize) {
    let response = server
        .connect()
        .await
        .lease
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true })
        .await
        .unwrap()
        .into_inner();
    (response.granted_ttl, response.keys.len())
}

/// Returns the revision.
async fn put(to: &Connection, key: String, bytes: usize, lease: i64) -> tonic::Result<i64> {
    let request = PutRequest {
        key: key.into(),
        value: vec![b'v'; bytes],
        lease,
        ..PutRequest::default()
    };
    Ok(to
        .kv
        .clone()
        .put(request)
        .await?
        .into_inner()
        .header
        .unwrap()
        .revision)
}

async fn delete_prefix(to: &Connection, prefix: &str) -> tonic::Result<()> {
    let request = DeleteRangeRequest {
        key: prefix.into(),
        range_end: format!("{prefix}~").into(),
        prev_kv: false,
    };
    to.kv.clone().delete_range(request).await.map(drop)
}

/// Puts the keys PREFIX0 and so on.
async fn fill(server: &ServerProcess, prefix: &str, keys: usize, bytes: usize, lease: i64) {
    let to = server.connect().await;
    for result in join_all((0..keys).map(|n| put(&to, format!("{prefix}{n}"), bytes, lease))).await
    {
        result.unwrap();
    }
}

/// Eight clients put, delete, grant and revoke during `work`, whenever `may_write` allows it. Also returns the revision
/// of the last acknowledged put.
async fn under_load<T>(
    server: &ServerProcess,
    may_write: impl Fn() -> bool,
    work: impl Future<Output = T>,
) -> (T, i64) {
    let (to, last) = (server.connect().await, Cell::new(0));
    let round = async |n: usize| -> tonic::Result<()> {
        let id = to
            .lease
            .clone()
            .lease_grant(LeaseGrantRequest { id: 0, ttl: 600 })
            .await?
            .into_inner()
            .id;
        for (key, lease) in [(n % 31, 0), (n % 17, id), (n % 43, 0)] {
            let revision = put(&to, format!("load/{key}"), n % 500, lease).await?;
            last.set(last.get().max(revision));
        }
        delete_prefix(&to, &format!("load/{}", n % 23)).await?;
        to.lease
            .clone()
            .lease_revoke(LeaseRevokeRequest { id })
            .await
            .map(drop)
    };
    let client = async |first| {
        for n in (first..).step_by(8) {
            if may_write() {
                // A cut-over rejects them.
                let _ = round(n).await;
            }
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
    };
    tokio::select! {
        result = work => (result, last.get()),
        _ = join_all((0..8).map(client)) => unreachable!("the load has no end"),
    }
}
