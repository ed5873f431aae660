//! The developer commands, run as `cargo x <verb>`. This file only lists the verbs and dispatches to them.

#![forbid(unsafe_code)]

mod clients;
mod cluster;
mod command;
mod faults;
mod fuzz;
mod mutants;
mod nightly;
mod python;
mod sim;
mod tools;
mod verbs;

use std::process::ExitCode;

use command::Outcome;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some((name, rest)) = arguments.split_first() else {
        eprint!("{}", list());
        return ExitCode::from(2);
    };
    let Some(verb) = VERBS.iter().find(|verb| verb.name == name) else {
        eprint!("cargo x: there is no verb {name:?}\n{}", list());
        return ExitCode::from(2);
    };
    match (verb.act)(rest) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("cargo x {name}: {failure}");
            ExitCode::from(failure.code)
        }
    }
}

/// A subcommand of `cargo x`.
struct Verb {
    name: &'static str,
    arguments: &'static str,
    about: &'static str,
    act: fn(&[String]) -> Outcome,
}

/// Returns the usage text, with one line per verb.
fn list() -> String {
    let mut text = String::from("usage: cargo x <verb>\n\n");
    for verb in VERBS {
        let call = format!("{} {}", verb.name, verb.arguments);
        text.push_str(&format!("  {call:<28} {}\n", verb.about));
    }
    text
}

const fn verb(
    name: &'static str,
    arguments: &'static str,
    about: &'static str,
    act: fn(&[String]) -> Outcome,
) -> Verb {
    Verb {
        name,
        arguments,
        about,
        act,
    }
}

#[rustfmt::skip]
const VERBS: &[Verb] = &[
    verb("check", "", "check formatting, run clippy and the core's tests", verbs::check),
    verb("fix", "", "format the code and apply clippy's fixes; no other verb edits source files", verbs::fix),
    verb("verify", "", "check formatting, and run clippy, `cargo test`, the suite `processes`, the tests of the checkers, docs, deny and tidy", verbs::verify),
    verb("nightly", "[part…]", "run the long simulator, real-process and fuzz tests, and etcd's own; an interrupted run goes on (hours)", nightly::nightly),
    verb("robustness", "[--runs N] [--seed N] | --quick | --mutants", "let etcd's robustness validators judge real clusters under faults (minutes)", faults::robustness),
    verb("power-loss", "[--runs N] [--seed N] | --quick", "run members on a file system that loses what was not synced; needs root (minutes)", faults::power_loss),
    verb("fsyncs", "[name…]", "remove each fsync in turn, and expect the simulator or a power loss to notice; needs root (minutes)", mutants::fsyncs),
    verb("soak", "[--minutes N]", "run three members under load and faults, and fail if a write is lost or a resource keeps growing (two hours)", faults::soak),
    verb("bench", "[name]", "run all criterion benchmarks, or the named one", verbs::bench),
    verb("cluster", "[--dev] [flag…]", "run a local three-member cluster until Ctrl-C, with its data in target/cluster", cluster::cluster),
    verb("compare", "[option…]", "benchmark release builds of etcd and MetaStore side by side", verbs::compare),
    verb("clients", "[name]", "run the test suites of all real clients, or the named one, against MetaStore (minutes)", clients::clients),
    verb("sim", "[test|coverage|argument…]", "run the simulator, its tests or its coverage; see `cargo x sim --help`", sim::sim),
    verb("mutants", "[--seeds N] [--every N] [--draw SEED [--count N]] [name…]", "patch bugs into a copy of the code and report which ones the simulator finds (minutes)", mutants::mutants),
    verb("fuzz", "NAME|core|all|build", "run one fuzz target, the core's, or all, for SECONDS or --minutes N each; or only build them", fuzz::fuzz),
    verb("fmt", "", "check that the code is formatted", verbs::fmt),
    verb("lint", "", "run clippy on all workspaces, with warnings as errors", verbs::lint),
    verb("docs", "", "build the Rust documentation, with warnings as errors", verbs::docs),
    verb("deny", "[--advisories]", "check the licences, bans and sources of dependencies; --advisories needs network access", verbs::deny),
    verb("tidy", "", "check the project's conventions, and run the tests of `cargo x` itself", verbs::tidy),
    verb("etcd", "", "build etcd, etcdctl and etcdutl in target/ for the comparison tests, and print their paths", verbs::etcd),
    verb("releases", "[release…]", "run the differential test and the conversions against etcd 3.5 and 3.6", verbs::releases),
    verb("s3", "", "install age, zstd and the S3 server rclone in target/ for the backup tests", verbs::s3),
    verb("h2spec", "", "build the HTTP/2 conformance suite in target/", verbs::h2spec),
    verb("prometheus", "", "install Prometheus in target/ for the metrics tests", verbs::prometheus),
    verb("package", "[--dev] [kind…]", "package a static binary in target/dist; the kinds are archive, deb, image and wheel", verbs::package),
    verb("kubelet", "[--dev] [chart|kubeadm|shell…]", "run the guides for Helm and kubeadm under real kubelets, or open a shell in such a cluster", verbs::kubelet),
    verb("tools", "", "install the pinned versions of cargo-deny and cargo-fuzz in target/", verbs::tools),
];

#[cfg(test)]
mod tests {
    use super::{VERBS, list};

    #[test]
    fn the_list_shows_every_verb_once() {
        let shown = list();
        for verb in VERBS {
            let lines = shown
                .lines()
                .filter(|line| line.split_whitespace().next() == Some(verb.name));
            assert_eq!(lines.count(), 1, "{}", verb.name);
        }
    }
}
