//! The implementations of the verbs, most of which run a sequence of child processes.

use crate::command::{Child, Failure, Outcome, at_root};
use crate::sim::{SIM, in_sim, no_foreign_flags};
use crate::tools;

pub(crate) fn check(arguments: &[String]) -> Outcome {
    none(arguments)?;
    fmt(&[])?;
    lint_workspace()?;
    Child::cargo("test --package metastore-store --package metastore-raft --package metastore-core")
        .run()
}

pub(crate) fn cargo_test(more: &str) -> Child {
    Child::cargo("test").arguments(&words(more))
}

/// Returns the path of the server.
pub(crate) fn build_release() -> Result<String, Failure> {
    Child::cargo("build --release --target-dir target --package metastore").run()?;
    Ok(at_root("target/release/metastore").display().to_string())
}

pub(crate) fn fix(arguments: &[String]) -> Outcome {
    none(arguments)?;
    Child::cargo("clippy --workspace --all-targets --fix --allow-dirty --allow-staged").run()?;
    Child::cargo("fmt --all").run()?;
    for manifest in OTHERS {
        Child::cargo("fmt --manifest-path")
            .argument(manifest)
            .run()?;
    }
    Ok(())
}

pub(crate) fn verify(arguments: &[String]) -> Outcome {
    none(arguments)?;
    fmt(&[])?;
    lint_workspace()?;
    cargo_test("--no-fail-fast").run()?;
    cargo_test("--test processes").run()?;
    cargo_test("-p metastore-checkers -p metastore-fuzz -p metastore-model").run()?;
    for part in [docs, deny, tidy] {
        part(&[])?;
    }
    Ok(())
}

pub(crate) fn bench(arguments: &[String]) -> Outcome {
    let benches = Child::cargo("bench --package metastore-bench");
    match arguments.split_first() {
        None => benches.argument("--benches").run(),
        Some((name, rest)) => benches
            .arguments(&["--bench".to_owned(), name.clone()])
            .arguments(rest)
            .run(),
    }
}

pub(crate) fn compare(arguments: &[String]) -> Outcome {
    let etcd = tools::etcd()?.etcd;
    Child::cargo(
        "build --release --target-dir target --package metastore --package metastore-bench --bins",
    )
    .run()?;
    let built = |name: &str| at_root("target/release").join(name).display().to_string();
    let mut programs = Vec::new();
    if arguments.iter().any(|it| it.ends_with("watch-cache")) {
        programs = vec!["--cacher".to_owned(), crate::clients::build_watch_cache()?];
    }
    if arguments.iter().any(|it| it.ends_with("sick-member")) {
        programs = [
            &["--api-load".to_owned()],
            &crate::clients::build_api_load()?[..],
        ]
        .concat();
    }
    Child::new(built("metastore-bench"), "compare")
        .arguments(&programs)
        .arguments(&["--etcd".to_owned(), etcd.display().to_string()])
        .arguments(&["--metastore".to_owned(), built("metastore")])
        .arguments(arguments)
        .run()
}

pub(crate) fn fmt(arguments: &[String]) -> Outcome {
    none(arguments)?;
    Child::cargo("fmt --all --check").run()?;
    for manifest in OTHERS {
        Child::cargo("fmt --check --manifest-path")
            .argument(manifest)
            .run()?;
    }
    Ok(())
}

pub(crate) fn lint(arguments: &[String]) -> Outcome {
    none(arguments)?;
    lint_workspace()?;
    no_foreign_flags(&|name| std::env::var_os(name).is_some())?;
    in_sim("clippy", SIM)
        .arguments(&["--all-targets", "--", "-D", "warnings"].map(str::to_owned))
        .run()?;
    // The server's dependencies have just been checked in this folder.
    Child::cargo("clippy --features server --target-dir target --manifest-path")
        .argument(FUZZ)
        .arguments(&["--", "-D", "warnings"].map(str::to_owned))
        .run()
}

pub(crate) fn docs(arguments: &[String]) -> Outcome {
    none(arguments)?;
    Child::cargo("doc --workspace --no-deps --document-private-items")
        .variable("RUSTDOCFLAGS", "-D warnings")
        .run()
}

/// Runs cargo-deny. Advisories are checked only on request, because their database is on a git server that not every
/// build machine can reach.
pub(crate) fn deny(arguments: &[String]) -> Outcome {
    let checks = match arguments {
        [] => "bans licenses sources",
        [only] if only == "--advisories" => "advisories",
        _ => return Err(misuse("expected nothing, or --advisories")),
    };
    let bin = tools::CARGO_DENY.path()?.display().to_string();
    let main = std::iter::once(("Cargo.toml", ""));
    // The other workspaces need only some of the allowed licences, so unused entries are not an error there.
    let unmissed = "--allow license-not-encountered --allow license-exception-not-encountered";
    for (manifest, options) in main.chain(OTHERS.map(|it| (it, unmissed))) {
        Child::new(bin.clone(), "--all-features --manifest-path")
            .argument(manifest)
            .arguments(&words("check --config deny.toml"))
            .arguments(&words(options))
            .arguments(&words(checks))
            .run()?;
    }
    Ok(())
}

pub(crate) fn tidy(arguments: &[String]) -> Outcome {
    Child::cargo("test --package x").arguments(arguments).run()
}

/// Runs the differential test and the conversions against each earlier release of etcd, or against one.
pub(crate) fn releases(arguments: &[String]) -> Outcome {
    let all = tools::EARLIER_ETCDS;
    if arguments.iter().any(|it| !all[1..].contains(&it.as_str())) {
        return Err(misuse(format!("the releases are {}", all[1..].join(", "))));
    }
    tools::etcd()?;
    for (before, release) in all.iter().zip(&all[1..]) {
        if !arguments.is_empty() && !arguments.iter().any(|it| it == release) {
            continue;
        }
        let path = |release, name| {
            tools::earlier_etcd(release).map(|it| it.join(name).display().to_string())
        };
        // etcd 3.5.16 itself breaks a guarantee that the differential test checks: it reports progress before a watcher's start.
        let is_compared = *release != "3.5.16";
        let conversions =
            "--test processes -- --ignored --nocapture snapshots::conversion::histories";
        let differential =
            "--test differential -- --include-ignored --nocapture every_response_equals_etcds";
        for tests in std::iter::once(conversions).chain(is_compared.then_some(differential)) {
            cargo_test(tests)
                .variable("METASTORE_TEST_ETCD", path(release, "etcd")?)
                .variable("METASTORE_TEST_ETCDUTL", path(release, "etcdutl")?)
                .variable("METASTORE_TEST_ETCD_BEFORE", path(before, "etcd")?)
                .run()?;
        }
    }
    Ok(())
}

pub(crate) fn etcd(arguments: &[String]) -> Outcome {
    none(arguments)?;
    let programs = tools::etcd()?;
    for program in [programs.etcd, programs.etcdctl, programs.etcdutl] {
        println!("{}", program.display());
    }
    Ok(())
}

pub(crate) fn tools(arguments: &[String]) -> Outcome {
    none(arguments)?;
    println!("{}", tools::CARGO_DENY.path()?.display());
    println!("{}", tools::CARGO_FUZZ.path()?.display());
    Ok(())
}

pub(crate) fn prometheus(arguments: &[String]) -> Outcome {
    none(arguments)?;
    conda_tool("prometheus", "2.34")
}

pub(crate) fn s3(arguments: &[String]) -> Outcome {
    none(arguments)?;
    conda_tool("age", "1.3")?;
    conda_tool("zstd", "1.5")?;
    conda_tool("rclone", "1.73")
}

/// Links the tool on the `PATH` into `target/NAME/bin`, or installs it from conda-forge if there is none.
fn conda_tool(name: &str, version: &str) -> Outcome {
    let script = format!(
        r#"to=$PWD/target/{name}
        if [ -x "$to/bin/{name}" ]; then :
        elif found=$(command -v {name}); then mkdir -p "$to/bin" && ln -sf "$found"* "$to/bin/"
        else micromamba create --quiet --yes --prefix "$to" --channel conda-forge {name}={version}
        fi"#
    );
    Child::new("sh", "-ec").argument(script).run()
}

/// Builds the tool that the module in `tools/h2spec` pins.
pub(crate) fn h2spec(arguments: &[String]) -> Outcome {
    none(arguments)?;
    Child::new(
        "go",
        "build -C tools/h2spec -mod=readonly -o ../../target/h2spec/ tool",
    )
    .run()
}

pub(crate) fn package(arguments: &[String]) -> Outcome {
    let (profile, folder, kinds) = match arguments {
        [dev, kinds @ ..] if dev == "--dev" => ("dev", "debug", kinds),
        kinds => ("release", "release", kinds),
    };
    if kinds
        .iter()
        .any(|it| !["archive", "deb", "image", "wheel"].contains(&it.as_str()))
    {
        return Err(misuse("the kinds are archive, deb, image and wheel"));
    }
    if kinds.is_empty() || kinds.iter().any(|it| it == "image") {
        tools::etcd()?;
    }
    Child::cargo(
        "rustc --locked --target-dir target --package metastore --bin metastore --profile",
    )
    .argument(profile)
    .arguments(&words("-- -C target-feature=+crt-static -C strip=symbols"))
    .run()?;
    Child::new("python3", "contrib/package.py")
        .argument(format!("target/{folder}/metastore"))
        .argument("target/dist")
        .arguments(kinds)
        .run()
}

/// Builds the image, and runs each named part in a Kubernetes cluster of its own.
pub(crate) fn kubelet(arguments: &[String]) -> Outcome {
    let (flags, parts) = arguments.split_at(usize::from(
        arguments.first().is_some_and(|it| it == "--dev"),
    ));
    if parts
        .iter()
        .any(|it| !["chart", "kubeadm", "shell"].contains(&it.as_str()))
    {
        return Err(misuse("the parts are chart, kubeadm and shell"));
    }
    package(&[flags, &words("image")].concat())?;
    let guides = words("chart kubeadm");
    for part in if parts.is_empty() { &guides } else { parts } {
        Child::new("bash", "shell/tests/deployment/run kubelet")
            .argument(part)
            .run()?;
    }
    Ok(())
}

fn lint_workspace() -> Outcome {
    // `--all-targets` leaves out the suites with `test = false`.
    Child::cargo("clippy --workspace --all-targets -- -D warnings").run()?;
    Child::cargo("clippy --workspace --test * -- -D warnings").run()
}

fn none(arguments: &[String]) -> Outcome {
    match arguments.first() {
        None => Ok(()),
        Some(first) => Err(misuse(format!("takes no argument, got {first:?}"))),
    }
}

pub(crate) fn misuse(reason: impl Into<String>) -> Failure {
    Failure {
        code: 2,
        reason: reason.into(),
    }
}

pub(crate) fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

const FUZZ: &str = "fuzz/Cargo.toml";
/// The workspaces beside the main one.
const OTHERS: [&str; 2] = [SIM, FUZZ];

#[cfg(test)]
mod tests {
    use super::{none, words};

    #[test]
    fn an_argument_where_none_belongs_is_refused() {
        assert_eq!(none(&[]), Ok(()));
        assert!(none(&words("now")).is_err_and(|it| it.code == 2));
    }
}
