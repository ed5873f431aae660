//! Runs our own Go scenarios, which use etcd's Go client and a Kubernetes API server.

use std::fs;
use std::path::{Path, PathBuf};

use super::Place;
use super::auth::with_each_token;
use super::results::{Ended, got_through};
use super::server::Server;
use super::tls::{Tls, broken};
use crate::command::{Child, Failure, Outcome, at_root};

pub(super) fn clientv3(place: &Place) -> Result<Vec<Ended>, Failure> {
    build_with_client(place, &["scenario", "auth", "differences"])?;
    with_each_token(place, |servers| {
        ends(place, servers.given_to(runner(place)))
    })
}

/// Runs the drain scenario, which starts and stops its own members.
pub(super) fn drain(place: &Place) -> Result<Vec<Ended>, Failure> {
    build_with_client(place, &["drain"])?;
    ends(place, place.with_program(runner(place)))
}

fn build_with_client(place: &Place, names: &[&str]) -> Outcome {
    // Go builds explicitly named files with the module in the current folder, here etcd's, which is already compiled.
    let file = |name| format!("{}/{name}_test.go", place.kept.display());
    Child::new("go", "test -c -vet=off -mod=readonly -o")
        .argument(tests(place))
        .arguments(&Vec::from_iter(names.iter().map(file)))
        .variable("CGO_ENABLED", "0")
        .inside(at_root("tools/etcd"))
        .run()
}

/// Builds the API server and the tests. Returns the path of the API server.
pub(super) fn build_kubernetes(place: &Place) -> Result<PathBuf, Failure> {
    let program = place.built.join("apiserver");
    for (verb, output, package) in [
        (
            "build",
            program.display().to_string(),
            "k8s.io/apiextensions-apiserver",
        ),
        ("test -c -vet=off", tests(place), "."),
        ("test -c -vet=off", storage_tests(place), WATCH_CACHE),
    ] {
        // Optimising takes minutes, and they run for seconds.
        in_kubernetes(place, verb)
            .argument("-gcflags=all=-N -l -dwarf=false")
            .argument("-ldflags=-s -w")
            .argument(format!("-o={output}"))
            .argument(package)
            .run()?;
    }
    Ok(program)
}

/// Builds the program that times Kubernetes' watch cache, and returns its path.
pub(crate) fn build_watch_cache() -> Result<String, Failure> {
    let place = Place::new("kubernetes", PathBuf::new());
    let program = place.built.join("watchcache").display().to_string();
    in_kubernetes(&place, "build")
        .argument(format!("-o={program}"))
        .argument(WATCH_CACHE)
        .run()?;
    Ok(program)
}

/// Builds the program that counts the bad requests of an API server, and that server. Returns their paths.
pub(crate) fn build_api_load() -> Result<[String; 2], Failure> {
    let place = Place::new("kubernetes", PathBuf::new());
    let program = place.built.join("apiload").display().to_string();
    in_kubernetes(&place, "build")
        .argument(format!("-o={program}"))
        .argument("./apiload")
        .run()?;
    Ok([program, build_kubernetes(&place)?.display().to_string()])
}

/// Kubernetes 1.38 needs Go 1.27, which an older Go downloads as a module.
fn in_kubernetes(place: &Place, verb: &str) -> Child {
    Child::new("go", &format!("{verb} -mod=readonly -trimpath"))
        .variable("GOTOOLCHAIN", "go1.27.3")
        .variable("CGO_ENABLED", "0")
        .inside(place.kept.clone())
}

pub(super) fn kubernetes(place: &Place) -> Result<Vec<Ended>, Failure> {
    let program = build_kubernetes(place)?;
    // With its cache the API server answers lists and watches itself; without, each one reaches the members.
    let mut ended = Vec::new();
    for (kind, cache) in [("cached", true), ("uncached", false)] {
        for Ended { name, passed } in with_api_server(place, &program, kind, cache)? {
            let name = format!("{kind}/{name}");
            ended.push(Ended { name, passed });
        }
    }
    // Kubernetes' model must know every revision, so each test gets a new server.
    let tests = storage_tests(place);
    for name in Child::new(&tests, "-test.list=^Test").output()?.lines() {
        let server = Server::start(&place.program, &place.built.join(name), &[])?;
        let runner = Child::new(
            &tests,
            &format!("-test.v -test.timeout=4m -test.run=^{name}$"),
        )
        .variable("METASTORE_CLIENTS_ENDPOINT", server.address().to_string());
        ended.extend(
            ends_of(&tests, runner)?
                .into_iter()
                .filter(|it| it.name == name),
        );
    }
    Ok(ended)
}

fn with_api_server(
    place: &Place,
    program: &Path,
    kind: &str,
    cache: bool,
) -> Result<Vec<Ended>, Failure> {
    let tls = Tls::new(place, kind)?;
    let cluster = tls.start("member", 3, "")?;
    tls.etcdctl(&cluster, "endpoint health")?;
    let address = metastore_launcher::free_addresses(1).map_err(broken(&tls.folder))?[0];
    let template = place.kept.join("kubeconfig.yaml");
    let text = fs::read_to_string(&template).map_err(broken(&template))?;
    let config = tls.folder.join("kubeconfig");
    fs::write(&config, text.replace("ADDRESS", &address.to_string())).map_err(broken(&config))?;
    let (port, endpoints) = (address.port(), &cluster.endpoints);
    let flags = format!(
        "{API_SERVER} --watch-cache={cache} --secure-port={port} --etcd-servers={endpoints}"
    );
    let _api_server = tls.spawn("apiserver", program, &flags)?;
    let ids: Vec<String> = cluster
        .members
        .iter()
        .map(|it| it.child.id().to_string())
        .collect();
    let runner = runner(place)
        .variable("METASTORE_CLIENTS_ENDPOINT", endpoints)
        .variable("METASTORE_CLIENTS_PROCESSES", ids.join(","))
        .inside(tls.folder);
    ends(place, runner)
}

fn tests(place: &Place) -> String {
    place.built.join("tests").display().to_string()
}

fn storage_tests(place: &Place) -> String {
    place.built.join("storage-tests").display().to_string()
}

fn runner(place: &Place) -> Child {
    Child::new(tests(place), "-test.v -test.parallel=8 -test.timeout=4m")
}

fn ends(place: &Place, runner: Child) -> Result<Vec<Ended>, Failure> {
    ends_of(&tests(place), runner)
}

/// Runs the tests. Every test that the binary lists counts as failed unless it reports that it passed.
pub(super) fn ends_of(tests: &str, runner: Child) -> Result<Vec<Ended>, Failure> {
    let listed = Child::new(tests, "-test.list=^Test").output()?;
    let path = PathBuf::from(format!("{tests}.log"));
    let outcome = runner.run_into(&path);
    let log = fs::read_to_string(&path).map_err(broken(&path))?;
    print!("{log}");
    got_through(outcome)?;
    let end = |name: &str| Ended {
        name: name.to_owned(),
        passed: log.contains(&format!("--- PASS: {name} (")),
    };
    Ok(listed.lines().map(end).collect())
}

/// The package that uses Kubernetes' storage layer without an API server.
const WATCH_CACHE: &str = "./watchcache";

/// The flags of the API server. Features that would need a main API server are turned off.
const API_SERVER: &str = "--bind-address=127.0.0.1 --tls-cert-file=server.crt --tls-private-key-file=server.key \
    --client-ca-file=ca.crt --etcd-cafile=ca.crt --etcd-certfile=root.crt --etcd-keyfile=root.key \
    --kubeconfig=kubeconfig --authentication-kubeconfig=kubeconfig --authorization-kubeconfig=kubeconfig \
    --authentication-skip-lookup --enable-priority-and-fairness=false \
    --disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionWebhook,ValidatingAdmissionWebhook,\
    MutatingAdmissionPolicy,ValidatingAdmissionPolicy";
