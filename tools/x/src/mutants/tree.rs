//! Builds and runs the simulator from a copy of the source tree that contains the mutants.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use super::search::Run;
use super::weave::{mutant_at, read, weave};
use super::{Mutant, NO_RESULT};
use crate::command::{Child, Failure, Outcome, at_root};
use crate::sim::in_sim;

const TREE: &str = "target/mutants/tree";
pub(crate) const MANIFEST: &str = "target/mutants/tree/sim/Cargo.toml";
/// The binary has a name of its own, so that it can share the target directory and the dependencies of the simulator.
const PROGRAM: &str = "\n[[bin]]\nname = \"mutants\"\npath = \"src/main.rs\"\n";
/// What the simulator and the server are built from.
const COPIED: &str = "Cargo.toml Cargo.lock benches core fuzz/harness proto shell sim tools";
/// Limits on CPU seconds and on memory in KiB, because a mutant may loop or allocate forever. Both are many times what
/// a seed needs.
const LIMITS: &str = "ulimit -t 30; ulimit -v 4000000; ulimit -c 0";

/// The path of the simulator with the mutants.
pub(crate) fn program() -> PathBuf {
    at_root("target/sim/debug/mutants")
}

pub(super) fn build(mutants: &[Mutant]) -> Outcome {
    write(mutants)?;
    cargo("build").run()
}

/// The server has a target directory of its own, because cargo would take its crates for the originals.
pub(super) fn build_server(mutants: &[Mutant]) -> Result<PathBuf, Failure> {
    write(mutants)?;
    Child::cargo("build --bin metastore --target-dir ../server")
        .inside(at_root(TREE))
        .run()?;
    Ok(at_root("target/mutants/server/debug/metastore"))
}

/// Runs a seed with these mutants enabled, and with the parameters in `set`.
pub(super) fn run(seed: u64, mutants: &[&str], set: Option<&str>) -> Result<Run, String> {
    let output = Command::new("sh")
        .args([
            "-c",
            &format!("{LIMITS}; exec \"$0\" {seed} --brief \"$@\""),
        ])
        .arg(program())
        .args(set.map(|it| format!("--set={it}")))
        .env("MUTANT", mutants.join("\n"))
        .output()
        .map_err(|error| format!("cannot run a seed: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let after = |prefix| text.lines().filter_map(move |it| it.strip_prefix(prefix));
    let checker = after("FAILED ").find_map(|it| it.split(' ').next());
    Ok(Run {
        result: match output.status.success() {
            true => Ok(after("ok ").collect()),
            false => Err(checker.unwrap_or(NO_RESULT).into()),
        },
        reached: after("reached ").map(str::to_owned).collect(),
    })
}

/// The indexes of mutants that do not compile. The compiler stops at the first crate and phase with errors, so there
/// may be more.
pub(super) fn unviable(mutants: &[Mutant]) -> Result<BTreeSet<usize>, Failure> {
    write(mutants)?;
    let log = at_root("target/mutants/check.log");
    let Err(failure) = cargo("check --message-format short").run_into(&log) else {
        return Ok(BTreeSet::new());
    };
    let owner = |error: &str| {
        let mut parts = error.split(':');
        let path = at_root(TREE).join("sim").join(parts.next()?);
        mutant_at(&fs::read_to_string(path).ok()?, parts.next()?.parse().ok()?)
    };
    let errors = fs::read_to_string(&log).unwrap_or_default();
    let errors = errors.lines().filter(|line| line.contains(": error"));
    let owners: BTreeSet<usize> = errors.filter_map(owner).collect();
    (!owners.is_empty()).then_some(owners).ok_or(failure)
}

fn cargo(verb: &str) -> Child {
    in_sim(verb, MANIFEST)
}

fn write(mutants: &[Mutant]) -> Outcome {
    let woven = weave(mutants, &read).map_err(Failure::new)?;
    let contents = |path: &str| match woven.get(path) {
        Some(text) => Ok(text.clone().into_bytes()),
        None if path == "sim/Cargo.toml" => {
            Ok([&fs::read(at_root(path))?, PROGRAM.as_bytes()].concat())
        }
        None => fs::read(at_root(path)),
    };
    COPIED.split(' ').try_for_each(|path| {
        copy(path, &contents).map_err(|error| Failure::new(format!("cannot copy {path}: {error}")))
    })
}

/// Copies a file or a folder. Unchanged files are not rewritten, so that cargo does not rebuild them.
fn copy(path: &str, contents: &dyn Fn(&str) -> io::Result<Vec<u8>>) -> io::Result<()> {
    let (from, to) = (at_root(path), at_root(TREE).join(path));
    if from.is_dir() {
        // Cargo would still find a test or a module that has been deleted from the original.
        for copied in fs::read_dir(&to).into_iter().flatten().flatten() {
            if !from.join(copied.file_name()).exists() {
                fs::remove_file(copied.path()).or_else(|_| fs::remove_dir_all(copied.path()))?;
            }
        }
        let mut entries = fs::read_dir(from)?
            .flatten()
            .filter(|it| it.file_name() != "target");
        return entries
            .try_for_each(|it| copy(&format!("{path}/{}", it.file_name().display()), contents));
    }
    let bytes = contents(path)?;
    if fs::read(&to).is_ok_and(|there| there == bytes) {
        return Ok(());
    }
    fs::create_dir_all(to.parent().unwrap_or(Path::new(TREE)))?;
    fs::write(to, bytes)
}
