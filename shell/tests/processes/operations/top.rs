//! `metastore top`.

use std::time::Duration;

use metastore_test_support::etcd_programs::etcd;
use metastore_test_support::json_client::{JsonClient, key, watch};
use metastore_test_support::server_process::ServerProcess;

use super::{expect_line, output};

/// Two screens, while a client puts, gets and watches one key.
async fn under_load(mut server: ServerProcess) -> String {
    server.start();
    let client = JsonClient::new(&server.client_url());
    let mut watching = client.open("Watch", watch("/hot/keys/1"));
    watching.next().await.unwrap();
    let load = async {
        loop {
            client.ok("Put", key("/hot/keys/1")).await;
            client.ok("Range", key("/hot/keys/1")).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let screens = tokio::select! {
        screens = output(&server, "top -n 2 --interval=1s") => screens,
        () = load => unreachable!(),
    };
    expect_line(
        &screens,
        &[&server.client_url(), "leader", "revision", "of 2.00 GiB"],
    );
    expect_line(&screens, &["linearizable read", "ms", "disk sync p99 <"]);
    expect_line(&screens, &["Put", " 0 ", "<", "<"]);
    screens
}

/// The cells of the last line that ends in this text.
fn cells<'a>(screens: &'a str, end: &str) -> Vec<&'a str> {
    let line = screens.lines().rfind(|it| it.ends_with(end));
    line.expect(screens).split_whitespace().collect()
}

#[tokio::test]
async fn top_shows_calls_prefixes_and_watchers() {
    let folder = tempfile::tempdir().unwrap();
    let flag = format!("--access-log={}", folder.path().display());
    let screens = under_load(ServerProcess::metastore(&["--metrics=extensive", &flag])).await;
    let (prefix, watcher) = (
        cells(&screens, "/hot/keys/"),
        cells(&screens, "/hot/keys/1"),
    );
    let [writes, reads] = [0, 3].map(|it| prefix[it].parse::<f64>().unwrap());
    assert!(
        writes > 0.0 && writes <= 101.0 && reads > 0.0 && reads <= 101.0,
        "{screens}"
    );
    assert_eq!(watcher[..3], [prefix[0], "1", "0"], "{screens}");
}

#[tokio::test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
async fn top_works_with_etcd() {
    let screens = under_load(ServerProcess::of(&etcd(), &[])).await;
    assert!(cells(&screens, "/hot/keys/")[0].parse::<f64>().unwrap() > 0.0);
    expect_line(&screens, &["watchers 2  streams 2"]);
}
