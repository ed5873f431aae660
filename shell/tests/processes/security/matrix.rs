//! Every method of the server's table, called by every kind of caller.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use metastore_server::methods::{METHODS, Method, Permission};
use metastore_test_support::http_client::{post, reply};
use metastore_test_support::json_client::{JsonClient, all_methods, bytes, credentials, key};
use serde_json::{Value, json};

use super::{BAD_TOKEN, DENIED, NO_USER, start, watch};

/// The type, the key and the end of a permission. The type `ROLE` stands for the role of that name instead.
type Grant = (&'static str, &'static str, &'static str);

const READ: Grant = ("READ", "k", "");
/// The same key as a range, so that it does not replace the other permission.
const WRITE: Grant = ("WRITE", "k", "k\0");
const READ_LEASED: Grant = ("READ", "leased", "");
const WRITE_LEASED: Grant = ("WRITE", "leased", "");
const READ_NAME: Grant = ("READ", "name/", "name0");
const READ_ELECTED: Grant = ("READ", "elected/", "elected0");
const ROOT: Grant = ("ROLE", "root", "");

/// A request, and exactly what it needs. Lease 1 has the key `leased`.
fn case(method: &Method) -> (Value, Vec<Grant>) {
    let put = json!({"key": bytes("k"), "lease": 1, "prev_kv": true});
    let leader = json!({"leader": {"key": bytes("k"), "rev": 1, "lease": 1}});
    match (method.permission, method.path.rsplit('/').next().unwrap()) {
        (_, "Authenticate") => (credentials("root"), vec![]),
        (Permission::Nothing | Permission::NoBadToken | Permission::AnyUser, _) => {
            (json!({}), vec![])
        }
        (Permission::Root, _) => (json!({}), vec![ROOT]),
        (_, "Range" | "RangeStream") => (key("k"), vec![READ]),
        (_, "Put") => (put, vec![READ, WRITE, WRITE_LEASED]),
        (_, "DeleteRange") => (
            json!({"key": bytes("k"), "prev_kv": true}),
            vec![READ, WRITE],
        ),
        (_, "Txn") => {
            let nested = json!({"compare": [key("name/a")], "success": [{"request_put": put}]});
            (
                json!({"failure": [{"request_txn": nested}]}),
                vec![READ, WRITE, WRITE_LEASED, READ_NAME],
            )
        }
        (_, "BatchPut") => (json!({"puts": [put]}), vec![READ, WRITE, WRITE_LEASED]),
        (_, "BatchDelete") => (
            json!({"keys": [bytes("k")], "prev_kv": true}),
            vec![READ, WRITE],
        ),
        (_, "Watch") => (watch("k"), vec![READ]),
        (_, "LeaseRevoke" | "LeaseKeepAlive") => (json!({"ID": 1}), vec![WRITE_LEASED]),
        (_, "LeaseTimeToLive") => (json!({"ID": 1, "keys": true}), vec![READ_LEASED]),
        (_, "LeaseLeases") => (json!({}), vec![READ_LEASED]),
        (_, "Alarm") => (json!({"action": "DEACTIVATE"}), vec![ROOT]),
        (_, "UserGet") => (json!({"name": "root"}), vec![ROOT]),
        (_, "RoleGet") => (json!({"role": "other"}), vec![("ROLE", "other", "")]),
        (_, "Lock" | "Campaign") => (
            json!({"name": bytes("name"), "lease": 1}),
            vec![READ_NAME, ("WRITE", "name/1", ""), WRITE_LEASED],
        ),
        (_, "Unlock") => (key("k"), vec![WRITE]),
        (_, "Proclaim") => (leader, vec![READ, WRITE, WRITE_LEASED]),
        (_, "Resign") => (leader, vec![READ, WRITE]),
        (_, "Leader" | "Observe") => (json!({"name": bytes("elected")}), vec![READ_ELECTED]),
        (Permission::Handler(needs), name) => panic!("{name} has no case here; it needs {needs}"),
    }
}

/// The error of auth that a call gets, if any.
async fn denial(
    gateway: Option<SocketAddr>,
    client: &JsonClient,
    method: &Method,
    request: &Value,
) -> Option<&'static str> {
    let response = match gateway {
        Some(address) => reply(
            &post(
                address,
                method.json_paths[0],
                client.token.as_deref(),
                &request.to_string(),
            )
            .await
            .1,
        ),
        None => client.call(method.path, request.clone()).await,
    };
    let text = match response {
        Ok(response) if method.path.ends_with("KeepAlive") && response["TTL"].is_null() => {
            DENIED.into()
        }
        Ok(response) => response["cancel_reason"]
            .as_str()?
            .replace("rpc error: code = ", "")
            .replace(" desc =", ":"),
        Err(error) => error,
    };
    assert!(
        !text.starts_with("Unavailable") && !text.starts_with("Internal"),
        "{method:?}: {text}"
    );
    let message = |it: &'static str| it.split_once(": ").unwrap().1;
    let found = [NO_USER, BAD_TOKEN, DENIED]
        .into_iter()
        .find(|it| text.ends_with(message(it)))?;
    // As in etcd, locks and elections have no code but Unknown.
    match method.path.starts_with("/v3") {
        true => assert!(text.starts_with("Unknown"), "{method:?}: {text}"),
        false => assert_eq!(text, found, "{method:?}"),
    }
    Some(found)
}

/// Undoes what an allowed call may have done, and makes a user with just these grants.
async fn user_with(anonymous: &JsonClient, grants: &[Grant]) -> JsonClient {
    let _ = anonymous.call("AuthEnable", json!({})).await;
    let root = anonymous.log_in("root").await;
    let _ = root.call("LeaseRevoke", json!({"ID": 1})).await;
    root.ok("LeaseGrant", json!({"ID": 1, "TTL": 600})).await;
    root.ok("Put", json!({"key": bytes("leased"), "lease": 1}))
        .await;
    root.ok("UserDelete", json!({"name": "alice"})).await;
    root.ok("RoleDelete", json!({"role": "alice"})).await;
    root.add_user("alice").await;
    for &(kind, key, end) in grants {
        match kind {
            "ROLE" => drop(
                root.ok("UserGrantRole", json!({"user": "alice", "role": key}))
                    .await,
            ),
            _ => root.grant("alice", kind, key, end).await,
        }
    }
    anonymous.log_in("alice").await
}

async fn check_all(by_gateway: bool) {
    let (server, anonymous) = &start(&["--auth-token-ttl=3", "--unsafe-no-fsync"]);
    let gateway = by_gateway.then(|| server.client_address());
    let methods = METHODS
        .iter()
        .filter(|it| !by_gateway || !it.json_paths.is_empty());
    anonymous.add_user("alice").await;
    anonymous.add_user("other").await;
    anonymous.ok("Put", key("elected/1")).await;
    let expired = anonymous.enable_auth().await;
    tokio::time::sleep(Duration::from_millis(3100)).await;
    // What disables auth comes last, or that would be why the expired token is invalid.
    let (last, first): (Vec<_>, Vec<_>) = methods.partition(|it| it.path.ends_with("AuthDisable"));
    for method in first.into_iter().chain(last) {
        let (mut request, grants) = case(method);
        if method.path.ends_with("UserAdd") {
            // Its own error for an empty name would look like a denial.
            request = credentials("other");
        }
        let needs_user = !matches!(
            method.permission,
            Permission::Nothing | Permission::NoBadToken
        );
        assert_eq!(
            denial(gateway, anonymous, method, &request).await,
            needs_user.then_some(NO_USER),
            "{method:?}"
        );
        for bad in [&anonymous.with_token(Some("bad")), &expired] {
            let expected = (method.permission != Permission::Nothing).then_some(BAD_TOKEN);
            assert_eq!(
                denial(gateway, bad, method, &request).await,
                expected,
                "{method:?}"
            );
        }
        for missing in 0..grants.len() {
            let user = user_with(
                anonymous,
                &[&grants[..missing], &grants[missing + 1..]].concat(),
            )
            .await;
            assert_eq!(
                denial(gateway, &user, method, &request).await,
                Some(DENIED),
                "{method:?} without {:?}",
                grants[missing]
            );
        }
        for grants in BTreeSet::from([grants, vec![ROOT]]) {
            let user = user_with(anonymous, &grants).await;
            assert_eq!(
                denial(gateway, &user, method, &request).await,
                None,
                "{method:?} with {grants:?}"
            );
        }
    }
}

#[test]
fn the_table_has_every_method_of_the_api() {
    let listed: BTreeSet<_> = METHODS.iter().map(|it| it.path.to_owned()).collect();
    assert_eq!(listed, all_methods().map(|(path, _)| path).collect());
}

#[tokio::test]
async fn every_method_needs_exactly_its_permission() {
    check_all(false).await;
}

#[tokio::test]
async fn every_path_of_the_gateway_needs_the_same() {
    check_all(true).await;
}
