//! Checks that the commands of the README and of CI share their builds. The core takes minutes to compile, and one
//! feature or one development dependency is enough to make cargo compile it again without saying why.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Answers cargo's questions about the compiler, and fails instead of compiling.
const NO_COMPILER: &str = "#!/bin/sh\ncase \"$*\" in *-vV*|*--print*) exec \"$@\";; esac\nexit 1\n";

/// Returns what a cargo command would compile, as `PACKAGE-HASH`. Cargo creates a folder of that name for each unit
/// before it compiles the first.
fn units(command: &str) -> BTreeSet<String> {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("builds");
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).unwrap();
    let wrapper = folder.join("no-compiler");
    fs::write(&wrapper, NO_COMPILER).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let output = Command::new(env!("CARGO"))
        .args(command.split(' '))
        .arg("--target-dir")
        .arg(&folder)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .env("RUSTC_WRAPPER", wrapper)
        .output()
        .unwrap();
    fs::read_dir(folder.join("debug/.fingerprint"))
        .unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)))
        .map(|it| it.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[test]
fn the_tests_reuse_the_build_of_cargo_run_and_the_test_tools_reuse_its_core() {
    let run = units("run");
    let tests = units("test");
    let again: Vec<_> = run.difference(&tests).collect();
    assert!(again.is_empty(), "the tests do not reuse {again:?}");

    let core = run.iter().find(|it| it.starts_with("metastore-core-"));
    let ci = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.ci/run")).unwrap();
    let tools = ci
        .lines()
        .find_map(|it| it.strip_prefix("readonly TOOLS=("));
    let tools = tools.unwrap().trim_end_matches(')');
    assert!(units(&format!("test {tools} --lib --bin metastore-bench")).contains(core.unwrap()));
}
