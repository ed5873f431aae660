//! Implements `cargo x sim coverage [SEEDS]`, which reports the regions of `core/` and `shell/disk/` that the simulator
//! executes in ordinary seeds, in as many seeds of the careless operator, and in the scenarios.
//! It uses LLVM's source-based coverage. Test code is not compiled, so it does not count.

use std::fs;

use super::SIM;
use crate::command::{Child, Failure, Outcome, at_root};
use crate::tools::install_from_conda_forge;
use crate::verbs::misuse;

/// With this many seeds or more, the command fails if fewer than [`PERMILLE_MIN`] of the regions are executed.
const SEEDS: u64 = 1000;
const PERMILLE_MIN: u64 = 950;

const FOLDER: &str = "target/coverage";
const PROGRAM: &str = "target/coverage/debug/metastore-sim";

pub(super) fn report(arguments: &[String]) -> Outcome {
    let seeds = match arguments {
        [] => Some(SEEDS),
        [seeds] => seeds.parse().ok().filter(|it| *it > 0),
        _ => None,
    };
    let seeds = seeds.ok_or_else(|| misuse("coverage takes only a positive number of seeds"))?;
    let llvm = llvm_tools()?;
    let profiles = at_root(FOLDER).join("profiles").display().to_string();
    Child::cargo(&format!(
        "build --target-dir {FOLDER} --manifest-path {SIM}"
    ))
    .variable("RUSTFLAGS", "--cfg madsim -C instrument-coverage")
    .variable("CARGO_PROFILE_DEV_LTO", "off")
    // Build scripts write profiles, too.
    .variable("LLVM_PROFILE_FILE", format!("{profiles}/%m.profraw"))
    .run()?;
    // The folder is missing if nothing had to be built.
    let _ = fs::remove_dir_all(&profiles);
    for workload in [
        format!("--from 1 --seeds {seeds}"),
        format!("--from 1 --seeds {seeds} --set careless_mistakes=8"),
        "scenario all --quick".into(),
    ] {
        Child::new(at_root(PROGRAM).display().to_string(), &workload)
            .variable("LLVM_PROFILE_FILE", format!("{profiles}/%4m.profraw"))
            .run()?;
    }
    let merged = format!("{FOLDER}/merged.profdata");
    Child::new(
        format!("{llvm}/llvm-profdata"),
        &format!("merge -sparse -o {merged}"),
    )
    .argument(profiles)
    .run()?;
    let llvm_cov = |verb: &str| {
        let arguments = format!("{verb} -instr-profile {merged} {PROGRAM} core shell/disk");
        Child::new(format!("{llvm}/llvm-cov"), &arguments)
    };
    llvm_cov(&format!(
        "show -format html -show-instantiations=false -o {FOLDER}/html"
    ))
    .run()?;
    let table = llvm_cov("report").output()?;
    let mut rows: Vec<_> = table.lines().filter_map(row).collect();
    rows.sort_unstable();
    println!("missed regions  file");
    for (missed, all, file) in rows.iter().filter(|it| it.0 > 0) {
        println!("{missed:>6} {all:>7}  {file}");
    }
    let total = rows.iter().find(|it| it.2 == "TOTAL" && it.1 > 0);
    let (missed, all, _) = total.ok_or_else(|| Failure::new("llvm-cov has printed no total"))?;
    let permille = 1000 * (all - missed) / all;
    let percent = |permille| format!("{}.{}%", permille / 10, permille % 10);
    println!(
        "{seeds} seeds of each kind and the scenarios execute {} of the regions; see {FOLDER}/html/index.html",
        percent(permille)
    );
    match seeds >= SEEDS && permille < PERMILLE_MIN {
        true => Err(Failure::new(format!(
            "the simulator must execute {} of the regions; add a workload or a fault, or delete the dead code",
            percent(PERMILLE_MIN)
        ))),
        false => Ok(()),
    }
}

/// The missed regions, all regions and the file of a line of `llvm-cov report`.
fn row(line: &str) -> Option<(u64, u64, &str)> {
    let mut columns = line.split_whitespace();
    let (file, all) = (columns.next()?, columns.next()?.parse().ok()?);
    Some((columns.next()?.parse().ok()?, all, file))
}

/// Returns the folder of the LLVM tools, and installs them from conda-forge first if necessary. Their version must be
/// that of the compiler's LLVM, because the format of profiles changes between versions.
fn llvm_tools() -> Result<String, Failure> {
    let compiler = Child::new("rustc", "-vV").output()?;
    let version = compiler
        .lines()
        .find_map(|it| it.strip_prefix("LLVM version: "));
    let version =
        version.ok_or_else(|| Failure::new("rustc does not report its version of LLVM"))?;
    let prefix = at_root(&format!("target/llvm-{version}"));
    if !prefix.join("bin/llvm-cov").exists() {
        install_from_conda_forge("llvm-tools", version, &prefix)?;
    }
    Ok(prefix.join("bin").display().to_string())
}
