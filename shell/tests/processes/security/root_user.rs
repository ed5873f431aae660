//! `--root-password-env`.

use std::net::TcpStream;
use std::time::Duration;

use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::{eventually, logs};
use metastore_test_support::json_client::{JsonClient, credentials, key, start};
use metastore_test_support::server_process::ServerProcess;
use serde_json::json;

use super::NO_USER;

const FLAGS: &[&str] = &["--root-password-env=PASSWORD", "--bcrypt-cost=4"];

#[tokio::test]
async fn no_client_is_served_before_auth_is_enabled_and_a_later_password_stays() {
    let mut cluster = Cluster::of(3, FLAGS);
    for member in &mut cluster.members {
        member.set_variable("PASSWORD", "secret-root");
    }
    // Without the flag, a member that has no quorum serves after five seconds.
    cluster.members[0].spawn();
    logs(&cluster.members[0], "serves no clients until").await;
    cluster.members[1].spawn();
    let first = &cluster.members[0];
    while TcpStream::connect(first.client_address()).is_err() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let client = JsonClient::new(&first.client_url());
    let refusal = eventually("an answer", async || {
        match client.call("Put", key("k")).await {
            Err(error) if error.starts_with("Unavailable") => Err(error),
            other => Ok(other),
        }
    });
    assert_eq!(refusal.await.unwrap_err(), NO_USER);
    let change = json!({"name": "root", "password": "other"});
    let root = client.log_in("root").await;
    root.ok("UserChangePassword", change.clone()).await;

    // The third member has an empty log, so it tries too.
    cluster.members[2].start();
    let client = JsonClient::new(&cluster.members[2].client_url());
    client.ok("Authenticate", change).await;
    client
        .call("Authenticate", credentials("root"))
        .await
        .unwrap_err();
}

#[tokio::test]
async fn a_root_user_of_a_cluster_without_auth_gets_the_password() {
    gets_the_password(json!({"name": "root", "password": "other"})).await;
    gets_the_password(json!({"name": "root", "options": {"no_password": true}})).await;
}

async fn gets_the_password(user: serde_json::Value) {
    let (mut server, client) = start(&FLAGS[1..]);
    client.ok("UserAdd", user).await;
    server.stop();
    server.set_extra_flags(FLAGS);
    server.set_variable("PASSWORD", "secret-root");
    server.start();
    let client = JsonClient::new(&server.client_url());
    client.log_in("root").await.ok("Put", key("k")).await;
    assert!(!server.stderr().contains("secret-root"));
}

#[tokio::test]
async fn a_member_says_so_if_the_roles_leave_no_room_for_root() {
    let quota = "--quota-backend-bytes=16000000";
    let (mut server, client) = start(&[quota]);
    let mut length = 1 << 20;
    for number in 0..100 {
        let role = json!({"name": format!("{number}{}", "r".repeat(length))});
        if client.call("RoleAdd", role).await.is_err() {
            length /= 2;
        }
    }
    server.stop();
    server.set_extra_flags(&[FLAGS, &[quota]].concat());
    server.set_variable("PASSWORD", "secret-root");
    server.spawn();
    logs(&server, "delete some users").await;
    logs(&server, "serves every client").await;
}

#[test]
fn a_missing_password_stops_the_start_with_the_hint_of_the_deployment() {
    let hints = r#"--hints={"--root-password-env": "Check the secret.", "other": "No."}"#;
    let mut server = ServerProcess::metastore(&[FLAGS[0], hints]);
    server.set_variable("PASSWORD", "");
    let log = server.run_to_error().stderr;
    assert!(log.contains("a password of 1 to 72 bytes"), "{log}");
    assert!(log.contains(r#""hint":"Check the secret.""#), "{log}");
}
