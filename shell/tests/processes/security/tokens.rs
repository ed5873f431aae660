//! Logins and tokens, including checks that their secrets are not leaked.

use std::fs;
use std::path::Path;
use std::time::Duration;

use metastore_proto::etcdserverpb::{AuthUserAddRequest, AuthenticateResponse};
use metastore_test_support::certificates::Authority;
use metastore_test_support::json_client::{JsonClient, key};
use metastore_test_support::server_process::ServerProcess;
use serde_json::json;

use super::{BAD_TOKEN, OLD_TOKEN, start, watch};

fn jwt(keys: &Authority, options: &str) -> String {
    format!(
        "--auth-token=jwt,sign-method=ES256,priv-key={},{options}",
        keys.path("server.key")
    )
}

/// In etcd 3.7.4 every further watch of that stream fails, and the Go client does not log in again for it.
#[tokio::test]
async fn an_open_stream_outlasts_the_expiry_of_its_token_and_changes_of_other_users() {
    let keys = Authority::new("keys");
    let check = async |flag: &str| {
        let (_server, anonymous) = start(&[flag]);
        let root = anonymous.enable_auth().await;
        let mut stream = root.open("Watch", watch("a"));
        stream.next().await.unwrap();
        root.add_user("alice").await;
        tokio::time::sleep(Duration::from_millis(4100)).await;
        assert_eq!(root.call("Range", key("a")).await.unwrap_err(), BAD_TOKEN);
        assert_eq!(stream.ask(watch("b")).await.unwrap()["watch_id"], "1");
    };
    let flag = jwt(&keys, "ttl=4s");
    tokio::join!(check("--auth-token-ttl=4"), check(&flag));
}

#[tokio::test]
async fn a_jwt_needs_the_right_key_and_the_present_revision() {
    let (keys, other_keys) = (Authority::new("keys"), Authority::new("other"));
    let (mut server, anonymous) = start(&[&jwt(&keys, "")]);
    let token = anonymous.enable_auth().await.token;
    let mut restart = |flag: &str| {
        server.kill();
        server.set_extra_flags(&[flag]);
        server.start();
        JsonClient::new(&server.client_url()).with_token(token.as_deref())
    };
    assert_eq!(
        restart(&jwt(&other_keys, ""))
            .call("Put", key("k"))
            .await
            .unwrap_err(),
        BAD_TOKEN
    );
    let root = restart(&format!(
        "--auth-token=jwt,sign-method=ES256,pub-key={}",
        keys.path("server.crt")
    ));
    root.ok("Put", key("k")).await;
    let login = root
        .call(
            "Authenticate",
            json!({"name": "root", "password": "secret-root"}),
        )
        .await;
    assert_eq!(
        login.unwrap_err(),
        "Unknown: auth: token signing attempted with verify-only key"
    );
    root.ok("RoleAdd", json!({"name": "new"})).await;
    assert_eq!(root.call("Put", key("k")).await.unwrap_err(), OLD_TOKEN);
}

#[test]
fn unusable_options_of_jwts_stop_the_start() {
    let keys = Authority::new("keys");
    for (flag, remedy) in [
        (
            "--auth-token=jwt,sign-method=none".into(),
            "sign-method must be RS256",
        ),
        (
            "--auth-token=jwt,sign-method=HS256,priv-key=/dev/null".into(),
            "openssl rand",
        ),
        (
            jwt(&keys, "").replace("ES256", "RS256"),
            "openssl genpkey -algorithm RSA",
        ),
        (
            jwt(&keys, &format!("pub-key={}", keys.path("ca.crt"))),
            "does not belong",
        ),
        (jwt(&keys, "ttl=5"), "such as 10m"),
    ] {
        let stderr = ServerProcess::metastore(&[&flag]).run_to_error().stderr;
        assert!(stderr.contains(remedy), "{flag}: {stderr}");
    }
}

fn contents(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|it| contents(&it.unwrap().path())).collect(),
        Err(_) => {
            let bytes = fs::read(path).unwrap();
            // The rest of a segment is zeros.
            String::from_utf8_lossy(&bytes[..bytes.len().min(1 << 20)]).into_owned()
        }
    }
}

#[tokio::test]
async fn no_secret_is_printed_returned_or_stored() {
    let keys = Authority::new("keys");
    for flag in ["--auth-token=simple", &jwt(&keys, "")] {
        let (mut server, anonymous) = start(&["--log-level=debug", "--snapshot-count=3", flag]);
        let root = anonymous.enable_auth().await;
        let token = root.token.clone().unwrap();
        let mut shown = String::new();
        for client in [
            anonymous.with_token(Some(&format!("{token}0"))),
            anonymous,
            root,
        ] {
            for method in ["UserAdd", "UserAdd", "UserChangePassword", "Authenticate"] {
                for password in [format!("secret-{method}"), "secret-".repeat(20)] {
                    shown += &format!(
                        "{:?}",
                        client
                            .call(method, json!({"name": "alice", "password": password}))
                            .await
                    );
                }
            }
            shown += &format!(
                "{:?}",
                client.call("UserGet", json!({"name": "root"})).await
            );
        }
        server.stop();
        let request = AuthUserAddRequest {
            password: "secret-".into(),
            ..Default::default()
        };
        shown += &format!(
            "{request:?} {:?} {}",
            AuthenticateResponse {
                header: None,
                token: token.clone()
            },
            server.stderr()
        );
        let (stored, key) = (contents(&server.data_dir()), keys.read("server.key"));
        assert!(
            shown.contains("invalid authentication")
                && stored.contains("$2a$04$")
                && !shown.contains("$2a$")
        );
        for secret in [
            "secret-",
            token.split('.').max_by_key(|it| it.len()).unwrap(),
            key.lines().nth(2).unwrap(),
        ] {
            for form in [
                secret,
                format!("{:?}", secret.as_bytes()).trim_matches(['[', ']']),
            ] {
                assert!(!shown.contains(form) && !stored.contains(form), "{form}");
            }
        }
    }
}
