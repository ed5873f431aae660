//! Runs our own Node.js scenarios, which use the `etcd3` package and a browser.

use super::Place;
use super::auth::with_each_token;
use super::results::{Ended, got_through};
use super::server::Server;
use crate::command::{Child, Failure};

pub(super) fn run(place: &Place) -> Result<Vec<Ended>, Failure> {
    install(place)?;
    let server = Server::start(&place.program, &place.built.join("server"), &[])?;
    let endpoint = format!("http://{}", server.address());
    let mut ended = scenarios(place, &FILES, |node| {
        node.variable("METASTORE_CLIENTS_ENDPOINT", endpoint)
    })?;
    ended.extend(with_each_token(place, |servers| {
        scenarios(place, &["auth"], |node| servers.given_to(node))
    })?);
    Ok(ended)
}

/// Tests the console in Chromium. If Chromium is missing, it is installed from Debian's packages.
pub(super) fn console(place: &Place) -> Result<Vec<Ended>, Failure> {
    let script = r#"for name in chromium chromium-browser google-chrome; do command -v $name && exit; done
        [ "$(id -u)" = 0 ] && sudo= || sudo="sudo --non-interactive"
        $sudo apt-get -qq update
        $sudo env DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends chromium >/dev/null"#;
    let found = Child::new("sh", "-ec").argument(script).run();
    found.map_err(|failure| Failure::new(format!("{failure}; install Chromium")))?;
    install(place)?;
    scenarios(place, &["console"], |node| place.with_program(node))
}

fn scenarios(
    place: &Place,
    files: &[&str],
    with_servers: impl FnOnce(Child) -> Child,
) -> Result<Vec<Ended>, Failure> {
    let ends = place.built.join("ends.txt");
    let _ = std::fs::remove_file(&ends);
    let files: Vec<String> = files.iter().map(|it| format!("{it}.test.mjs")).collect();
    let node = Child::new(
        "node",
        "--test --test-reporter=spec --test-reporter-destination=stdout",
    )
    .argument(format!(
        "--test-reporter={}",
        place.kept.with_file_name("ends.mjs").display()
    ))
    .argument(format!("--test-reporter-destination={}", ends.display()))
    .arguments(&files)
    .inside(place.built.clone());
    got_through(with_servers(node).run())?;
    Ended::read_all(&ends)
}

/// Installs the packages. Node looks for them next to the importing file, so the scenarios are copied there too.
fn install(place: &Place) -> Result<(), Failure> {
    for program in ["node", "npm"] {
        if !Child::new(program, "--version").succeeds() {
            return Err(Failure::new(format!(
                "there is no `{program}` on this machine: these scenarios need Node.js 20 or later"
            )));
        }
    }
    let built = place.built.display().to_string();
    Child::new("cp", "-R")
        .argument(format!("{}/.", place.kept.display()))
        .argument(built.clone())
        .run()?;
    let lock = std::fs::read_to_string(place.kept.join("package-lock.json")).unwrap_or_default();
    let receipt = place.built.join("installed.json");
    if std::fs::read_to_string(&receipt).unwrap_or_default() == lock {
        return Ok(());
    }
    Child::new("npm", "ci --ignore-scripts --no-audit --no-fund --prefix")
        .argument(built)
        .run()?;
    std::fs::write(&receipt, lock)
        .map_err(|error| Failure::new(format!("{}: {error}", receipt.display())))
}

/// The files of scenarios without TLS.
const FILES: [&str; 5] = ["kv", "watch", "lease", "coordination", "stm"];
