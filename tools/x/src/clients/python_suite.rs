//! Runs the tests of the Python packages `etcd3` and `aetcd`, and our own for gRPC's C core, with pytest.

use std::path::PathBuf;

use metastore_launcher::{check_health, initial_cluster};

use super::Place;
use super::results::{Ended, got_through};
use super::server::{LOG, START_LIMIT, Server, member_in};
use super::tls::broken;
use crate::command::{Child, Failure, at_root};
use crate::python::Python;
use crate::tools;

/// Runs the tests of `etcd3`. They are told that the server is etcd 3.5, because they skip some tests for older ones.
pub(super) fn etcd3(place: &Place) -> Result<Vec<Ended>, Failure> {
    run(place, "etcd3-0.12.0", |child, url| {
        child
            .variable("PYTHON_ETCD_HTTP_URL", url)
            .variable("TEST_ETCD_VERSION", "v3.5")
    })
}

/// Runs the tests of `aetcd`, including those that need a cluster. Those are listed as expected failures.
pub(super) fn aetcd(place: &Place) -> Result<Vec<Ended>, Failure> {
    run(place, "aetcd-1.0.0", |child, url| {
        child
            .variable("TEST_ETCD_HTTP_URL", url)
            .arguments(&["--override-ini=addopts=", "--with-cluster"].map(str::to_owned))
    })
}

/// Runs our scenarios for clients that are given several endpoints or a unix socket.
pub(super) fn grpc_core(place: &Place) -> Result<Vec<Ended>, Failure> {
    let python = Python::with(
        &place.built.join("python"),
        &place.kept.join("requirements.txt"),
    )?;
    let members =
        ["m1", "m2", "m3"].map(|name| member_in(&place.program, name, &place.built.join(name)));
    let mut members = members.into_iter().collect::<Result<Vec<_>, _>>()?;
    // The path of a socket must be short.
    let socket = std::env::temp_dir().join(format!("metastore-{}.sock", std::process::id()));
    let listeners = format!(
        "--listen-client-urls={},unix://{}",
        members[0].client_url(),
        socket.display()
    );
    members[0].flags.push(listeners);
    let (list, mut processes) = (initial_cluster(&members), Vec::new());
    for member in &mut members {
        member.initial_cluster = Some(list.clone());
        processes.push(
            member
                .start(&member.data_dir.with_file_name(LOG))
                .map_err(broken(&place.built))?,
        );
    }
    for (member, process) in members.iter().zip(&mut processes) {
        let healthy = process.wait_until(START_LIMIT, || check_health(member.client, "/health"));
        healthy.map_err(broken(&place.built))?;
    }
    let endpoints = Vec::from_iter(members.iter().map(|it| it.client.to_string()));
    let ends = place.built.join("ends.txt");
    let _ = std::fs::remove_file(&ends);
    let pytest = python
        .child(Some(&at_root("shell/tests/clients/pytest")))
        .arguments(&crate::verbs::words(
            "-m pytest -p ends -p no:cacheprovider --quiet --tb=short --timeout=60",
        ))
        .inside(place.kept.clone())
        .variable("PYTHONDONTWRITEBYTECODE", "1")
        .variable("METASTORE_CLIENTS_ENDPOINTS", endpoints.join(","))
        .variable("METASTORE_CLIENTS_SOCKET", socket.display().to_string())
        .variable("METASTORE_CLIENTS_ENDS", ends.display().to_string());
    let outcome = pytest.run();
    let _ = std::fs::remove_file(socket);
    got_through(outcome)?;
    Ended::read_all(&ends)
}

fn run(
    place: &Place,
    release: &str,
    with: fn(Child, String) -> Child,
) -> Result<Vec<Ended>, Failure> {
    let etcdctl = tools::etcd()?.etcdctl;
    let requirements = place.kept.join("requirements.txt");
    let python = Python::with(&place.built.join("python"), &requirements)?;
    let sources = sources(place, release)?;
    let ends = place.built.join("ends.txt");
    let _ = std::fs::remove_file(&ends);
    let server = Server::start(&place.program, &place.built.join("server"), &[])?;
    let programs = etcdctl
        .parent()
        .map(|it| it.display().to_string())
        .unwrap_or_default();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap_or_default());
    let child = python
        .child(Some(&at_root("shell/tests/clients/pytest")))
        .arguments(&PYTEST.map(str::to_owned))
        .inside(sources)
        .variable("PATH", path)
        .variable(
            "METASTORE_CLIENTS_PORT",
            server.address().port().to_string(),
        )
        .variable("METASTORE_CLIENTS_ENDS", ends.display().to_string());
    got_through(with(child, format!("http://{}", server.address())).run())?;
    Ended::read_all(&ends)
}

/// Returns the published sources, which include the tests that the installed package lacks.
fn sources(place: &Place, release: &str) -> Result<PathBuf, Failure> {
    let folder = place.built.join(release);
    if folder.join("PKG-INFO").is_file() {
        return Ok(folder);
    }
    let built = place.built.display().to_string();
    Child::new(
        "python3",
        "-m pip download --quiet --disable-pip-version-check --no-deps --dest",
    )
    .argument(built.clone())
    .argument("--requirement")
    .argument(place.kept.join("source.txt").display().to_string())
    .run()?;
    Child::new("python3", "-m tarfile --extract")
        .argument(format!("{}.tar.gz", folder.display()))
        .argument(built)
        .run()?;
    Ok(folder)
}

/// Pytest with our plugin, and with a minute for one test.
const PYTEST: [&str; 8] = [
    "-m",
    "pytest",
    "-p",
    "server_under_test",
    "--quiet",
    "--tb=short",
    "--durations=5",
    "--timeout=60",
];
