//! Runs the tests of the Python clients that use the JSON gateway, with pytest.

use super::Place;
use super::results::{Ended, got_through};
use super::server::Server;
use crate::command::{Child, Failure, at_root};
use crate::python::Python;

/// Runs the tests of `etcd3gw`, except for the module that needs no server.
pub(super) fn etcd3gw(place: &Place) -> Result<Vec<Ended>, Failure> {
    let server = Server::start(&place.program, &place.built.join("server"), &[])?;
    let child = installed(place, "etcd3gw.tests.test_etcd3gw")?
        .variable("TOOZ_TEST_HTTP_URL", format!("http://{}", server.address()))
        .variable("TOOZ_TEST_ETCD_PORT", server.address().port().to_string());
    run(place, child)
}

/// The tests that `tooz` has for all its drivers.
pub(super) fn tooz(place: &Place) -> Result<Vec<Ended>, Failure> {
    let server = Server::start(&place.program, &place.built.join("server"), &[])?;
    // One test waits for a membership to run out, which takes 30 seconds by default.
    let url = format!("etcd3+http://{}?membership_timeout=10", server.address());
    let child = installed(place, "tooz.tests.test_coordination")?.variable("TOOZ_TEST_URL", url);
    run(place, child)
}

/// Runs our own Patroni scenarios. They start the members themselves, because they need to restart them.
pub(super) fn patroni(place: &Place) -> Result<Vec<Ended>, Failure> {
    let program = place.program.display().to_string();
    let child = pytest(place)?
        .argument("--timeout=300")
        .argument("--exitfirst")
        .argument(place.kept.display().to_string())
        .variable("METASTORE_CLIENTS_PROGRAM", program)
        .variable("METASTORE_CLIENTS_BUILT", place.built.display().to_string());
    run(place, child)
}

/// Pytest for a module of an installed package. These tests mostly sleep, so several run at once.
fn installed(place: &Place, module: &str) -> Result<Child, Failure> {
    Ok(pytest(place)?
        .arguments(&["--numprocesses=4", "--maxschedchunk=1"].map(str::to_owned))
        .arguments(&["--timeout=60", "--pyargs", module].map(str::to_owned)))
}

/// Prepares pytest. Its root is the suite's folder, so that test names do not depend on where a package is installed.
fn pytest(place: &Place) -> Result<Child, Failure> {
    let requirements = at_root("shell/tests/clients/pytest/gateway_requirements.txt");
    let shared = place.built.with_file_name("gateway-python");
    Ok(Python::with(&shared, &requirements)?
        .child(Some(&at_root("shell/tests/clients/pytest")))
        .arguments(&["-m", "pytest", "-p", "ends", "-p", "no:cacheprovider"].map(str::to_owned))
        .arguments(&["--quiet", "--tb=short", "--durations=5"].map(str::to_owned))
        .argument(format!("--rootdir={}", place.kept.display()))
        .variable("PYTHONDONTWRITEBYTECODE", "1"))
}

fn run(place: &Place, pytest: Child) -> Result<Vec<Ended>, Failure> {
    let ends = place.built.join("ends.txt");
    let _ = std::fs::remove_file(&ends);
    let child = pytest.variable("METASTORE_CLIENTS_ENDS", ends.display().to_string());
    got_through(child.run())?;
    Ended::read_all(&ends)
}
