//! Compares the servers with auth enabled. Several callers send the same requests to both while users and roles change.
//!
//! Intentional differences are excluded, and each has its own test in `integration/security`: a grant that changes
//! nothing, a JWT after its user's password has changed, a denied keep-alive, an empty nested transaction, and a watch
//! with an old JWT.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use metastore_test_support::certificates::Authority;
use metastore_test_support::etcd_programs::etcd;
use metastore_test_support::json_client::{JsonClient, Reply, bytes, credentials};
use metastore_test_support::random::{Random, seed_of_this_run};
use metastore_test_support::server_process::ServerProcess;
use serde_json::{Value, json};

const OPERATIONS: u64 = 2500;
const USERS: [&str; 6] = ["alice", "bob", "alice", "bob", "root", ""];
const ROLES: [&str; 8] = ["one", "two", "one", "two", "one", "two", "root", ""];
const KEYS: [&str; 5] = ["a", "b", "b\0", "c", "d"];

struct Comparison {
    seed: u64,
    is_jwt: bool,
    /// With these, calls go through the JSON gateways.
    gateways: Option<[SocketAddr; 2]>,
    clients: [JsonClient; 2],
    tokens: BTreeMap<String, [String; 2]>,
    errors: BTreeSet<String>,
}

impl Comparison {
    async fn send(&self, caller: &str, method: &str, request: &Value) -> [Reply; 2] {
        let tokens = [0, 1].map(|side| self.tokens.get(caller).map(|it| it[side].as_str()));
        if let Some(addresses) = self.gateways {
            return crate::gateway::call_both(addresses, tokens, method, &request.to_string())
                .await;
        }
        let [ours, theirs] = [0, 1].map(|side| self.clients[side].with_token(tokens[side]));
        tokio::join!(
            ours.call(method, request.clone()),
            theirs.call(method, request.clone())
        )
        .into()
    }

    async fn call(&mut self, caller: &str, method: &str, request: Value) -> Reply {
        let mut replies = self.send(caller, method, &request).await;
        let name = request["name"].as_str().unwrap_or_default();
        match (method, &mut replies) {
            ("Authenticate", [Ok(ours), Ok(theirs)]) => {
                self.tokens.insert(
                    name.into(),
                    [ours, theirs].map(|it| it["token"].take().as_str().unwrap().into()),
                );
            }
            ("UserDelete" | "UserChangePassword", [Ok(_), _]) if self.is_jwt => {
                drop(self.tokens.remove(name))
            }
            _ => {}
        }
        let [ours, theirs] = replies.map(|reply| reply.map(|it| comparable(method, it)));
        assert_eq!(
            ours, theirs,
            "{caller}: {method} {request}; METASTORE_TEST_SEED={}",
            self.seed
        );
        self.errors.extend(theirs.err());
        ours
    }

    /// Enables auth again, and logs root in.
    async fn restore_root(&mut self) {
        let role = json!({"user": "root", "role": "root"});
        for (method, request) in [
            ("AuthEnable", json!({})),
            ("UserDelete", json!({"name": "root"})),
            ("UserAdd", credentials("root")),
            ("AuthEnable", json!({})),
            ("Authenticate", credentials("root")),
            ("UserGrantRole", role),
            ("AuthEnable", json!({})),
            ("Authenticate", credentials("root")),
        ] {
            let _ = self.call("nobody", method, request).await;
        }
    }

    async fn step(&mut self, random: &mut Random) {
        let (method, request) = match random.percent(35) {
            true => change(random),
            false => access(random),
        };
        let is_change = method.starts_with("User") || method.starts_with("Role");
        let mut caller = match is_change && random.percent(80) {
            true => "root",
            false => *random.pick(&[
                "alice", "bob", "alice", "bob", "alice", "bob", "root", "nobody", "forger",
            ]),
        };
        if random.percent(if self.is_jwt { 50 } else { 10 }) || self.is_jwt && method == "Watch" {
            let login = self.call(caller, "Authenticate", credentials(caller)).await;
            caller = if login.is_err() && method == "Watch" {
                "nobody"
            } else {
                caller
            };
        }
        if method == "RoleGrantPermission" {
            let perm = &request["perm"];
            let same = json!({"role": request["name"], "key": perm["key"], "range_end": perm["range_end"]});
            let _ = self.call(caller, "RoleRevokePermission", same).await;
        }
        let _ = self.call(caller, method, request).await;
    }
}

/// Without ids, times, and the order of what has none.
fn comparable(method: &str, mut response: Value) -> Value {
    response["header"] = response["header"]["revision"].take();
    for list in ["perm", "keys", "leases"] {
        if let Some(list) = response[list].as_array_mut() {
            list.sort_by_key(Value::to_string);
        }
    }
    match method {
        "LeaseTimeToLive" => response["TTL"] = (response["TTL"] == "-1").into(),
        "Status" | "MemberList" => return Value::Null,
        _ => {}
    }
    response
}

fn range(random: &mut Random) -> Value {
    let at = random.index(KEYS.len());
    let later = *random.pick(&[&KEYS[at + 1..], &["e"]].concat());
    json!({"key": bytes(KEYS[at]), "range_end": bytes(random.pick::<&str>(&["", "", later, later, "\0"]))})
}

fn with(mut request: Value, field: &str, value: impl Into<Value>) -> Value {
    request[field] = value.into();
    request
}

fn change(random: &mut Random) -> (&'static str, Value) {
    let (user, role) = (*random.pick(&USERS), *random.pick(&ROLES));
    match random.below(40) {
        0..4 => (
            "UserAdd",
            with(
                credentials(user),
                "options",
                json!({"no_password": random.percent(10)}),
            ),
        ),
        4 => ("UserDelete", json!({"name": user})),
        5 => ("UserChangePassword", credentials(user)),
        6 if user != "root" && random.percent(30) => ("UserChangePassword", json!({"name": user})),
        6..12 => ("UserGrantRole", json!({"user": user, "role": role})),
        12..15 => (
            "UserRevokeRole",
            json!({"name": user, "role": random.pick(&[role, "root"])}),
        ),
        15..19 => ("RoleAdd", json!({"name": role})),
        19 => ("RoleDelete", json!({"role": role})),
        20..29 => (
            "RoleGrantPermission",
            json!({"name": role, "perm": with(range(random), "permType", random.below(4))}),
        ),
        29 => {
            let invalid = [
                json!(null),
                json!({}),
                json!({"key": bytes("b"), "range_end": bytes("b")}),
            ];
            (
                "RoleGrantPermission",
                json!({"name": role, "perm": random.pick(&invalid)}),
            )
        }
        30..35 => ("RoleRevokePermission", with(range(random), "role", role)),
        35 => (
            "Authenticate",
            json!({"name": user, "password": random.pick(&["", "wrong"])}),
        ),
        _ => (
            *random.pick(&["UserList", "RoleList", "AuthStatus", "AuthEnable"]),
            json!({}),
        ),
    }
}

fn access(random: &mut Random) -> (&'static str, Value) {
    let id = random.between(1, 3);
    match random.below(20) {
        0..3 => (
            "Range",
            with(range(random), "serializable", random.percent(50)),
        ),
        3..7 => ("Put", put(random)),
        7 => (
            "DeleteRange",
            with(range(random), "prev_kv", random.percent(50)),
        ),
        8..11 => ("Txn", txn(random)),
        11 => ("Watch", json!({"create_request": range(random)})),
        12 | 13 => ("LeaseGrant", json!({"ID": id, "TTL": 10_000})),
        14 => ("LeaseRevoke", json!({"ID": id})),
        15 => (
            "LeaseTimeToLive",
            json!({"ID": id, "keys": random.percent(70)}),
        ),
        16 => ("UserGet", json!({"name": random.pick(&USERS[..5])})),
        17 => ("RoleGet", json!({"role": random.pick(&ROLES)})),
        _ => (
            *random.pick(&[
                "LeaseLeases",
                "Status",
                "MemberList",
                "Alarm",
                "Put",
                "MemberRemove",
                "MoveLeader",
            ]),
            json!({}),
        ),
    }
}

fn put(random: &mut Random) -> Value {
    json!({"key": range(random)["key"], "lease": random.below(4), "prev_kv": random.percent(30)})
}

fn txn(random: &mut Random) -> Value {
    let compare: Vec<_> = (0..random.below(2)).map(|_| range(random)).collect();
    let mut branch = || match random.below(6) {
        0 => json!([{"request_range": range(random)}]),
        1 => json!([{"request_put": put(random)}]),
        2 => json!([{"request_delete_range": with(range(random), "prev_kv", random.percent(50))}]),
        3 => json!([{"request_txn": with(txn(random), "compare", [range(random)])}]),
        _ => json!([]),
    };
    json!({"compare": compare, "success": branch(), "failure": branch()})
}

#[tokio::test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
async fn with_auth_every_response_and_error_equals_etcds() {
    let (seed, keys) = (seed_of_this_run(), Authority::new("keys"));
    let (mut random, mut errors) = (Random::seeded(seed), BTreeSet::new());
    println!("METASTORE_TEST_SEED={seed}");
    let jwt = format!(
        "jwt,sign-method=HS256,ttl=1h,priv-key={}",
        keys.path("server.key")
    );
    for (tokens, by_gateway) in [("simple", true), ("simple", false), (&jwt, false)] {
        let flags = [
            "--bcrypt-cost=4",
            "--unsafe-no-fsync",
            "--auth-token",
            tokens,
        ];
        let mut servers = [
            ServerProcess::metastore(&flags),
            ServerProcess::of(&etcd(), &flags),
        ];
        servers.iter_mut().for_each(ServerProcess::start);
        let mut both = Comparison {
            seed,
            is_jwt: tokens != "simple",
            gateways: by_gateway.then(|| servers.each_ref().map(ServerProcess::client_address)),
            clients: servers
                .each_ref()
                .map(|it| JsonClient::new(&it.client_url())),
            tokens: BTreeMap::from([("forger".into(), ["bad".into(), "bad".into()])]),
            errors,
        };
        both.restore_root().await;
        both.call(
            "root",
            "UserAdd",
            json!({"name": "long", "password": "x".repeat(73)}),
        )
        .await
        .unwrap_err();
        both.call(
            "root",
            "UserAdd",
            json!({"name": "forger", "options": {"no_password": true}}),
        )
        .await
        .unwrap();
        for number in 1..=OPERATIONS {
            both.step(&mut random).await;
            match number % 500 {
                480 => drop(both.call("root", "AuthDisable", json!({})).await),
                0 => both.restore_root().await,
                _ => {}
            }
        }
        errors = both.errors;
    }
    println!(
        "{} requests with auth compared, {} different errors",
        3 * OPERATIONS,
        errors.len()
    );
    // The 18 of auth, that of bcrypt, and those of keys, leases and members.
    assert!(errors.len() >= 24, "{errors:#?}");
}
