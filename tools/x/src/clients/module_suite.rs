//! Runs the tests that Go programs ship in their published modules, unchanged.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use super::Place;
use super::go_suite::ends_of;
use super::results::Ended;
use super::server::Server;
use super::tls::broken;
use crate::command::{Child, Failure};

/// Vitess starts the `etcd` on its `PATH`, on fixed ports. One test also runs its own `vtctldclient`.
pub(super) fn vitess(place: &Place) -> Result<Vec<Ended>, Failure> {
    let (tests, folder) = build(
        place,
        "vitess.io/vitess@v0.24.4",
        "go/vt/topo/etcd2topo",
        "",
    )?;
    compile(
        "build",
        "",
        &place.built.join("vtctldclient").display().to_string(),
    )
    .argument("vitess.io/vitess/go/cmd/vtctldclient")
    .inside(folder.clone())
    .run()?;
    let link = place.built.join("etcd");
    let _ = fs::remove_file(&link);
    let program = std::path::absolute(&place.program).map_err(broken(&place.program))?;
    symlink(program, &link).map_err(broken(&link))?;
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", place.built.display());
    ends_of(&tests, runner(&tests, folder).variable("PATH", path))
}

/// Cilium takes the address of its server from the linker.
pub(super) fn cilium(place: &Place) -> Result<Vec<Ended>, Failure> {
    const MODULE: &str = "github.com/cilium/cilium";
    let server = Server::start(&place.program, &place.built.join("server"), &[])?;
    let address = format!(
        "-X {MODULE}/pkg/kvstore.etcdDummyAddress=http://{}",
        server.address()
    );
    let mut ended = Vec::new();
    for package in ["kvstore", "kvstore/store", "kvstore/allocator"] {
        let module = format!("{MODULE}@v1.20.5");
        let (tests, folder) = build(place, &module, &format!("pkg/{package}"), &address)?;
        let runner = runner(&tests, folder).variable("INTEGRATION_TESTS", "true");
        for Ended { name, passed } in ends_of(&tests, runner)? {
            let name = format!("{package}/{name}");
            ended.push(Ended { name, passed });
        }
    }
    Ok(ended)
}

/// Builds the tests of a package with the module's own `go.sum`. Returns the binary and the package's folder.
fn build(
    place: &Place,
    module: &str,
    package: &str,
    linker_flags: &str,
) -> Result<(String, PathBuf), Failure> {
    let go = |words: &str| {
        Child::new("go", words)
            .argument(module)
            .inside(place.built.clone())
    };
    go("mod download").run()?;
    let folder = PathBuf::from(go("list -m -f {{.Dir}}").output()?.trim()).join(package);
    let tests = place
        .built
        .join(package.replace('/', "-"))
        .display()
        .to_string();
    compile("test -c -vet=off", linker_flags, &tests)
        .inside(folder.clone())
        .run()?;
    Ok((tests, folder))
}

/// Optimising takes minutes, and the programs run for seconds.
fn compile(verb: &str, linker_flags: &str, output: &str) -> Child {
    Child::new("go", &format!("{verb} -mod=readonly"))
        .argument("-gcflags=all=-N -l -dwarf=false")
        .argument(format!("-ldflags=-s -w {linker_flags}"))
        .argument(format!("-o={output}"))
        .variable("CGO_ENABLED", "0")
}

fn runner(tests: &str, folder: PathBuf) -> Child {
    Child::new(tests, "-test.v -test.timeout=10m").inside(folder)
}
