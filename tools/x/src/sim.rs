//! Implements `cargo x sim`, which builds and runs the simulator, with a mutant or with coverage if asked to.

mod coverage;

use crate::command::{Child, Outcome};
use crate::mutants;
use crate::verbs::{misuse, words};

pub(crate) const SIM: &str = "sim/Cargo.toml";
/// Every variable by which cargo takes compiler flags.
const FOREIGN_FLAGS: [&str; 3] = [
    "RUSTFLAGS",
    "CARGO_ENCODED_RUSTFLAGS",
    "CARGO_BUILD_RUSTFLAGS",
];

pub(crate) fn sim(arguments: &[String]) -> Outcome {
    no_foreign_flags(&|name| std::env::var_os(name).is_some())?;
    if let Some(at) = arguments.iter().position(|it| it == "--inject") {
        let name = arguments.get(at + 1..at + 2);
        let name =
            name.ok_or_else(|| misuse("--inject takes the name of a patch in sim/mutants"))?;
        return Child::new(mutants::build(name)?.display().to_string(), "")
            .arguments(&[&arguments[..at], &arguments[at + 2..]].concat())
            .variable("MUTANT", &name[0])
            .run();
    }
    match arguments {
        // The tests of shrinking and of stories need runs that fail, and so the copy with the mutants.
        // The other tests use it too, so that the core is built only once.
        [test, filter @ ..] if test == "test" => in_sim("test", mutants::MANIFEST)
            .variable(
                "METASTORE_MUTANTS",
                mutants::build(&[])?.display().to_string(),
            )
            .arguments(filter)
            .run(),
        [coverage, seeds @ ..] if coverage == "coverage" => coverage::report(seeds),
        arguments => in_sim("run", SIM).argument("--").arguments(arguments).run(),
    }
}

/// Prepares a cargo call for the simulator. It has a separate workspace, target directory and `--cfg madsim`, so that
/// its simulated libraries never end up in a build of the product.
pub(crate) fn in_sim(verb: &str, manifest: &str) -> Child {
    Child::cargo(verb)
        .arguments(&words("--target-dir target/sim --manifest-path"))
        .argument(manifest)
        .variable("RUSTFLAGS", "--cfg madsim")
}

/// Fails if the caller has set compiler flags. They would either be dropped silently or replace `--cfg madsim`, which
/// the simulator needs.
pub(crate) fn no_foreign_flags(is_set: &dyn Fn(&str) -> bool) -> Outcome {
    match FOREIGN_FLAGS.iter().find(|name| is_set(name)) {
        None => Ok(()),
        Some(name) => Err(misuse(format!(
            "{name} is set. The simulator is built with flags of its own, and yours would be \
             lost or would undo them: unset {name} and try again"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::{FOREIGN_FLAGS, no_foreign_flags};

    #[test]
    fn the_simulator_refuses_flags_of_the_caller_by_name() {
        assert_eq!(no_foreign_flags(&|_| false), Ok(()));
        for name in FOREIGN_FLAGS {
            let refused = no_foreign_flags(&|asked| asked == name);
            let failure = refused.expect_err("flags would be lost");
            assert_eq!(failure.code, 2);
            assert!(failure.reason.starts_with(name), "{failure}");
        }
    }
}
