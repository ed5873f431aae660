//! Runs etcd's own end-to-end tests, the packages `common` and `e2e`, unchanged and with our binary as `bin/etcd`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::Place;
use super::results::Ended;
use super::tls::broken;
use crate::command::{Child, Failure};
use crate::tools;

const MODULE: &str = "go.etcd.io/etcd/tests/v3";
const PACKAGES: [&str; 2] = ["common", "e2e"];

/// The tests mostly wait, so several run at once.
const WORKERS: usize = 3;

/// Every test uses the same ports, so it gets its own network. Its own process namespace ends the servers that it leaves.
const ISOLATED: &str = "--map-root-user --net --pid --fork --kill-child --mount-proc sh -ec";

/// These tests do not wait for the process that they have stopped. On a busy machine, the suite's check for its own leaked
/// goroutines then fails after they have passed, with etcd 3.7.5 as the server too.
const END_EARLY: [&str; 3] = [
    "TestEtcdUnixPeers",
    "TestGrpcproxyAndCommonName",
    "TestGrpcproxyAndListenCipherSuite",
];

pub(super) fn run(place: &Place) -> Result<Vec<Ended>, Failure> {
    let tree = prepare(place)?;
    let mut tests = Vec::new();
    for package in PACKAGES {
        Child::new("go", "test -c -vet=off -mod=readonly -tags=e2e -o")
            .argument(binary(place, package))
            .argument(format!("{MODULE}/{package}"))
            .inside(place.kept.clone())
            .run()?;
        let listed = Child::new(binary(place, package), "-test.list=^Test").output()?;
        tests.extend(listed.lines().rev().map(|name| (package, name.to_owned())));
    }
    // These measure latencies, so nothing runs beside them.
    let alone = tests.extract_if(.., |it| it.1.starts_with("TestWatchDelay"));
    let ended = Vec::from_iter(alone.map(|(package, name)| run_test(place, &tree, package, &name)));
    let (tests, ended) = (Mutex::new(tests), Mutex::new(ended));
    let next = || tests.lock().expect("no worker panics").pop();
    std::thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| {
                while let Some((package, name)) = next() {
                    let result = run_test(place, &tree, package, &name);
                    ended.lock().expect("no worker panics").push(result);
                }
            });
        }
    });
    Ok(ended.into_inner().expect("no worker panics"))
}

fn binary(place: &Place, package: &str) -> String {
    format!("{}/{package}.test", place.built.display())
}

/// Lays out the files as in etcd's repository, because the tests find them by relative paths.
fn prepare(place: &Place) -> Result<PathBuf, Failure> {
    let tree = place.built.join("tree");
    let _ = fs::remove_dir_all(&tree);
    for folder in ["bin", "logs", "tests"] {
        fs::create_dir_all(tree.join(folder)).map_err(broken(&tree))?;
    }
    let go =
        |words: &str| Child::new("go", &format!("{words} {MODULE}")).inside(place.kept.clone());
    go("mod download").run()?;
    let sources = PathBuf::from(go("list -m -f {{.Dir}}").output()?.trim());
    let etcd = tools::etcd()?;
    for (original, link) in [
        (&place.program, "bin/etcd"),
        (&etcd.etcdctl, "bin/etcdctl"),
        (&etcd.etcdutl, "bin/etcdutl"),
        (&sources.join("fixtures"), "tests/fixtures"),
    ] {
        symlink(original, tree.join(link)).map_err(broken(&tree))?;
    }
    Ok(tree)
}

fn run_test(place: &Place, tree: &Path, package: &str, name: &str) -> Ended {
    let log = tree.join(format!("logs/{package}.{name}.log"));
    let test = format!(
        "{} -test.v -test.timeout=2m -test.run='^{name}$'",
        binary(place, package)
    );
    // Some tests leave a data directory in the current folder, so each has its own.
    let folder = format!("{package}.{name}");
    let outcome = Child::new("unshare", ISOLATED)
        .argument(format!(
            "ip link set lo up; mkdir {folder}; cd {folder}; {test} 2>&1"
        ))
        .inside(tree.join("tests"))
        .run_into(&log);
    let output = fs::read_to_string(&log).unwrap_or_default();
    let says_so = output.contains(&format!("--- PASS: {name} ("));
    let is_early = END_EARLY.contains(&name) && output.contains("PASS\nUnexpected goroutines");
    Ended {
        name: format!("{package}/{name}"),
        passed: says_so && (outcome.is_ok() || is_early),
    }
}
