//! Members find and accept each other by names, as in a StatefulSet. They run with their own `/etc/hosts`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::{Cluster, put};
use metastore_test_support::eventually::{eventually, logs};
use metastore_test_support::server_process::run_to_exit;
use rcgen::SanType;

use super::*;

/// Writes a script that runs `program` with the file `hosts` of the same folder as `/etc/hosts`.
fn with_own_hosts(files: &Authority, program: &Path, hosts: &str) -> PathBuf {
    files.write("hosts", hosts);
    let inner = format!(
        "mount --bind {} /etc/hosts && exec {} \"$@\"",
        files.path("hosts"),
        program.display()
    );
    files.write(
        "script",
        &format!("#!/bin/sh\nexec unshare --map-root-user --mount sh -c '{inner}' sh \"$@\""),
    );
    // A file that this process has written cannot be executed while another test forks.
    let installed =
        run_to_exit(Command::new("install").args([files.path("script"), files.path("program")]));
    assert!(installed.status.success());
    files.path("program").into()
}

fn named_url(scheme: &str, member: &ServerProcess) -> String {
    format!(
        "{scheme}://{}.etcd:{}",
        member.name(),
        member.peer_address().port()
    )
}

fn list(members: &[ServerProcess], url: impl Fn(&ServerProcess) -> String) -> String {
    Vec::from_iter(
        members
            .iter()
            .map(|it| format!("{}={}", it.name(), url(it))),
    )
    .join(",")
}

#[tokio::test]
#[ignore = "needs etcd and user namespaces"]
async fn peer_urls_are_compared_after_their_names_have_been_resolved() {
    for program in both() {
        let (files, mut cluster) = (Authority::new("ca"), Cluster::of(2, &[]));
        let program = with_own_hosts(&files, &program, "127.0.0.1 localhost\n");
        cluster
            .members
            .iter_mut()
            .for_each(|it| it.set_program(program.clone()));
        let (alone, all) = (
            list(&cluster.members[..1], |it| named_url("http", it)),
            list(&cluster.members, ServerProcess::peer_url),
        );
        let [first, second] = &mut cluster.members[..] else {
            unreachable!()
        };
        // It advertises its address, and its name appears only after it has started.
        first.set_cluster(&alone, "new");
        first.spawn();
        logs(first, "failed to resolve URL Host").await;
        fs::write(files.path("hosts"), "127.0.0.1 localhost m1.etcd m2.etcd\n").unwrap();
        first.wait_until_healthy();
        // The cluster knows both members by their names, and the new one is given their addresses.
        let url = named_url("http", second);
        eventually("the addition", async || {
            first.connect().await.add_member(&url, false).await
        })
        .await;
        second.set_cluster(&all, "existing");
        second.start();
        put(second, "k", "v").await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs etcd and user namespaces"]
async fn a_wildcard_with_one_further_label_covers_the_members() {
    for program in both() {
        let (files, mut cluster) = (Authority::new("ca"), Cluster::of(2, &[]));
        files.issue_with("server", |it| {
            it.subject_alt_names[0] = SanType::DnsName("*.etcd".try_into().unwrap())
        });
        let program = with_own_hosts(&files, &program, "127.0.0.1 m1.etcd m2.etcd localhost\n");
        cluster.use_tls(&files.flags());
        for member in &mut cluster.members {
            member.set_program(program.clone());
            member.advertise_peer_url(&named_url("https", member));
        }
        cluster.set_initial_clusters("new");
        cluster.start();
        logs(&cluster.members[1], "elected leader").await;
    }
}

/// Connections between addresses of the loopback interface come from 127.0.0.1 by default. etcd ignores such addresses
/// for this feature, so only MetaStore can be tested on them.
#[tokio::test]
async fn a_member_can_connect_from_the_address_that_its_certificate_names() {
    let (files, mut cluster) = (Authority::new("ca"), Cluster::of(2, &[]));
    files.issue_with("server", |it| {
        it.subject_alt_names = vec![SanType::IpAddress([127, 0, 0, 7].into())]
    });
    for member in &mut cluster.members {
        let url = format!("https://127.0.0.7:{}", member.peer_address().port());
        member.advertise_peer_url(&url);
        member.use_tls(&[files.flags(), vec![format!("--listen-peer-urls={url}")]].concat());
    }
    cluster.set_initial_clusters("new");
    cluster.members.iter_mut().for_each(ServerProcess::spawn);
    logs(&cluster.members[0], "does not name the address 127.0.0.1").await;
    for member in &mut cluster.members {
        member.kill();
        member.use_tls(&["--feature-gates=SetMemberLocalAddr=true".into()]);
        member.spawn();
    }
    logs(&cluster.members[0], "elected leader").await;
}

#[test]
#[ignore = "needs etcd"]
fn generated_certificates_form_a_cluster_although_they_cannot_be_verified() {
    for program in both() {
        let mut cluster = Cluster::of(2, &[]);
        cluster
            .members
            .iter_mut()
            .for_each(|it| it.set_program(program.clone()));
        cluster.use_tls(
            &["--auto-tls", "--peer-auto-tls", "--peer-client-cert-auth"].map(str::to_owned),
        );
        cluster.start();
        assert!(cluster.members[0].stderr().contains("elected leader"));
    }
}

#[tokio::test]
async fn a_member_whose_certificate_is_refused_logs_the_alert() {
    let (files, mut cluster) = (Authority::new("ca"), Cluster::of(2, &[]));
    cluster.use_tls(&files.flags());
    cluster.members[0].use_tls(&["--peer-cert-allowed-cn=other".into()]);
    cluster.members.iter_mut().for_each(ServerProcess::spawn);
    logs(&cluster.members[1], "the TLS alert CertificateUnknown").await;
    assert!(!cluster.members[1].stderr().contains("connection error"));
}

#[tokio::test]
async fn a_member_can_be_replaced_at_its_peer_url_without_warnings_about_that_url() {
    let mut cluster = Cluster::of(2, &["--strict-reconfig-check=false"]);
    cluster.start();
    let [first, second] = &mut cluster.members[..] else {
        unreachable!()
    };
    let (id, mut client) = (crate::identity_of(second).member_id, first.connect().await);
    client.remove_member(id).await.unwrap();
    second.wait_for_exit();
    second.wipe();
    eventually("the addition", async || {
        client.add_member(&second.peer_url(), false).await
    })
    .await;
    cluster.set_initial_clusters("existing");
    cluster.members[1].start();
    // Connections to the former member are tried every tenth of a second.
    tokio::time::sleep(Duration::from_millis(500)).await;
    for log in cluster.members.iter().map(ServerProcess::stderr) {
        assert!(!log.contains("member ID mismatch"), "{log}");
    }
}
