//! Writes the tables of `docs/reference/compatibility.md` from what a running server does. With `METASTORE_TEST_UPDATE=1` the file
//! is replaced, otherwise it is compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use metastore::config::flag_table::{self, Support};
use metastore::methods::{METHODS, Right};
use metastore_test_support::etcd_programs::etcd;
use metastore_test_support::http_client::get;
use metastore_test_support::json_client::{JsonClient, bytes, start, watch};
use metastore_test_support::server_process::ServerProcess;
use serde_json::json;

use super::at_root;

const MARK: &str =
    "<!-- The rest is written by shell/tests/integration/operations/compatibility.rs. -->\n";

async fn calls(client: &JsonClient) -> String {
    let mut table = String::from(
        "\n## Calls\n\n| method | JSON gateway | with auth it needs | |\n|---|---|---|---|\n",
    );
    for method in METHODS {
        let request = match method.json_path {
            "watch" => watch("k"),
            "election/campaign" | "election/observe" => json!({"name": bytes("e")}),
            _ => json!({}),
        };
        let is_missing = client
            .call(method.path, request)
            .await
            .is_err_and(|it| it.starts_with("Unimplemented"));
        let needs = match method.right {
            Right::Nothing | Right::NoBadToken => "nothing",
            Right::AnyUser => "any user",
            Right::Root => "root",
            Right::Handler(text) => text,
        };
        let path = if method.json_path.is_empty() {
            String::new()
        } else {
            format!("/v3/{}", method.json_path)
        };
        table += &format!(
            "| {} | {path} | {needs} | {} |\n",
            &method.path[1..],
            if is_missing {
                "**not built**"
            } else {
                "served"
            }
        );
    }
    table
}

/// The type of each metric, with its labels and buckets.
async fn metrics(server: &ServerProcess) -> BTreeMap<String, (String, BTreeSet<String>)> {
    let (mut all, mut name) = (BTreeMap::new(), "");
    let text = get(server.client_address(), "/metrics").await.1;
    for line in text.lines() {
        if let Some((next, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|it| it.split_once(' '))
        {
            name = next;
            all.insert(name.to_owned(), (kind.to_owned(), BTreeSet::new()));
        } else if let Some(labels) = line
            .split(['{', '}'])
            .nth(1)
            .filter(|_| !line.starts_with('#'))
        {
            let labels = labels.split(',').map(|it| {
                if it.starts_with("le=") {
                    it
                } else {
                    it.split('=').next().unwrap()
                }
            });
            all.get_mut(name)
                .unwrap()
                .1
                .extend(labels.map(str::to_owned));
        }
    }
    all
}

#[tokio::test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
async fn the_page_says_what_works() {
    let flags = [
        "--metrics=extensive",
        "--warning-unary-request-duration=1ns",
    ];
    let ((server, client), mut reference) = (start(&flags), ServerProcess::of(&etcd(), &flags));
    reference.start();
    let path = at_root("docs/reference/compatibility.md");
    let old = fs::read_to_string(&path).unwrap();
    let mut page = format!(
        "{}{MARK}{}",
        old.split(MARK).next().unwrap(),
        calls(&client).await
    );

    page += "\n## HTTP\n\n| GET | status in etcd | here |\n|---|---|---|\n";
    for path in [
        "/health",
        "/livez",
        "/readyz",
        "/readyz/linearizable_read",
        "/version",
        "/metrics",
        "/debug/vars",
    ] {
        page += &format!(
            "| {path} | {} | {} |\n",
            get(reference.client_address(), path).await.0,
            get(server.client_address(), path).await.0
        );
    }

    page += "\n## Flags\n\n| flag | |\n|---|---|\n";
    page.extend(flag_table::flags().map(|flag| match flag.support {
        Support::Supported => format!("| `--{}` | works |\n", flag.name),
        Support::Inert(why) => format!("| `--{}` | no effect: {why} |\n", flag.name),
    }));

    page += "\n## Metrics\n\nOf a single member, without those of Go's runtime. Those of peers and alarms come with them.\n\n| metric | |\n|---|---|\n";
    let (ours, theirs) = (metrics(&server).await, metrics(&reference).await);
    for name in ours
        .keys()
        .chain(theirs.keys())
        .filter(|it| !it.starts_with("go_"))
        .collect::<BTreeSet<_>>()
    {
        let state = match (ours.get(name), theirs.get(name)) {
            (None, _) => "missing",
            (_, None) => "only here",
            (ours, theirs) => {
                assert_eq!(ours, theirs, "{name}");
                "etcd's type, labels and buckets"
            }
        };
        page += &format!("| {name} | {state} |\n");
    }
    match std::env::var_os("METASTORE_TEST_UPDATE") {
        Some(_) => fs::write(path, page).unwrap(),
        None => assert!(
            page == old,
            "set METASTORE_TEST_UPDATE=1: {:?}",
            page.lines().zip(old.lines()).find(|(a, b)| a != b)
        ),
    }
}
