//! Installs pinned versions of the tools that development needs, under `target/` and on first use.

use std::path::{Path, PathBuf};

use crate::command::{Child, Failure, Outcome, at_root};

/// A cargo tool, pinned.
pub(crate) struct Tool {
    name: &'static str,
    version: &'static str,
    /// Whether conda-forge has this version, which saves minutes of compiling on a machine with micromamba.
    is_on_conda_forge: bool,
}

/// Checks licences, bans and sources of dependencies.
pub(crate) const CARGO_DENY: Tool = Tool {
    name: "cargo-deny",
    version: "0.19.0",
    is_on_conda_forge: true,
};

/// Builds and runs fuzz targets.
pub(crate) const CARGO_FUZZ: Tool = Tool {
    name: "cargo-fuzz",
    version: "0.13.2",
    is_on_conda_forge: false,
};

/// Lists the mutants from which `cargo x mutants --draw` chooses.
pub(crate) const CARGO_MUTANTS: Tool = Tool {
    name: "cargo-mutants",
    version: "27.1.0",
    is_on_conda_forge: false,
};

impl Tool {
    /// Returns the path of the tool, and installs it first if the pinned version is missing.
    pub(crate) fn path(&self) -> Result<PathBuf, Failure> {
        let path = self.root().join("bin").join(self.name);
        let receipt = at_root(TOOLS).join(format!("{}.version", self.name));
        let present = std::fs::read_to_string(&receipt).unwrap_or_default();
        if path.is_file() && present == self.version {
            return Ok(path);
        }
        self.install()?;
        std::fs::write(&receipt, self.version).map_err(|error| {
            Failure::new(format!("cannot write {}: {error}", receipt.display()))
        })?;
        Ok(path)
    }

    fn root(&self) -> PathBuf {
        at_root(TOOLS).join(self.name)
    }

    fn install(&self) -> Outcome {
        if self.is_on_conda_forge
            && install_from_conda_forge(self.name, self.version, &self.root()).is_ok()
        {
            return Ok(());
        }
        // Optimising them takes minutes, and they run for seconds.
        Child::cargo("install --locked --force --debug")
            .variable("CARGO_PROFILE_DEV_DEBUG", "false")
            .argument(self.name)
            .arguments(&["--version".to_owned(), self.version.to_owned()])
            .arguments(&["--root".to_owned(), self.root().display().to_string()])
            .run()
    }
}

/// Installs a package into the folder `prefix`. It needs micromamba.
pub(crate) fn install_from_conda_forge(name: &str, version: &str, prefix: &Path) -> Outcome {
    Child::new(
        "micromamba",
        "create --quiet --yes --channel conda-forge --prefix",
    )
    .argument(prefix.display().to_string())
    .argument(format!("{name}={version}"))
    .run()
}

/// The paths of etcd's binaries, in the version that the tests compare with.
pub(crate) struct Etcd {
    pub(crate) etcd: PathBuf,
    pub(crate) etcdctl: PathBuf,
    pub(crate) etcdutl: PathBuf,
}

/// Returns etcd's binaries, and builds them from their Go modules first if the pinned version is missing.
pub(crate) fn etcd() -> Result<Etcd, Failure> {
    let folder = at_root(ETCD);
    let programs = Etcd {
        etcd: folder.join("etcd"),
        etcdctl: folder.join("etcdctl"),
        etcdutl: folder.join("etcdutl"),
    };
    let modules = at_root(ETCD_MODULES);
    let wanted = read(&modules.join("go.mod"))? + &read(&modules.join("go.sum"))?;
    let receipt = folder.join("built-statically-from");
    let built = std::fs::read_to_string(&receipt).unwrap_or_default();
    let packages = [
        (&programs.etcd, "go.etcd.io/etcd/server/v3"),
        (&programs.etcdctl, "go.etcd.io/etcd/etcdctl/v3"),
        (&programs.etcdutl, "go.etcd.io/etcd/etcdutl/v3"),
    ];
    if built == wanted && packages.iter().all(|(program, _)| program.is_file()) {
        return Ok(programs);
    }
    check_go(&modules, &wanted)?;
    for (program, package) in packages {
        Child::new("go", "build -mod=readonly -o")
            // As in etcd's releases. The container image has no C library for them.
            .variable("CGO_ENABLED", "0")
            .argument(program.display().to_string())
            .argument(package)
            .inside(modules.clone())
            .run()?;
    }
    std::fs::write(&receipt, wanted)
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", receipt.display())))?;
    Ok(programs)
}

/// The earlier releases of etcd that the nightly run compares with, in the order of an upgrade. Up to 3.5.16 at least, a
/// database misses changes of its members.
pub(crate) const EARLIER_ETCDS: [&str; 4] = ["3.4.16", "3.5.16", "3.5.37", "3.6.18"];

/// Returns the folder with `etcd` of one of [`EARLIER_ETCDS`], and from 3.5 on with `etcdutl`. It installs them if needed.
pub(crate) fn earlier_etcd(release: &str) -> Result<PathBuf, Failure> {
    let root = at_root(ETCD).join(release);
    let bin = root.join("bin");
    if bin.join("etcd").is_file() {
        return Ok(bin);
    }
    // The Go proxy does not have 3.4.
    if release.starts_with("3.4.") {
        return install_from_conda_forge("etcd", release, &root).map(|()| bin);
    }
    std::fs::create_dir_all(&root)
        .and_then(|()| std::fs::write(root.join("go.mod"), "module programs\n"))
        .map_err(|error| Failure::new(format!("cannot write in {}: {error}", root.display())))?;
    let go = |words: &str| Child::new("go", words).inside(root.clone());
    let module = |name| format!("go.etcd.io/etcd/{name}/v3");
    go("get")
        .arguments(&["etcdutl", "server"].map(|it| format!("{}@v{release}", module(it))))
        .run()?;
    for (program, name) in [("etcdutl", "etcdutl"), ("etcd", "server")] {
        go(&format!("build -o bin/{program} {}", module(name)))
            .variable("CGO_ENABLED", "0")
            .run()?;
    }
    Ok(bin)
}

/// Checks that the installed Go can build these modules. It runs inside their folder, so that a Go that downloads newer
/// toolchains by itself reports the version that it will really use.
fn check_go(modules: &Path, go_mod: &str) -> Outcome {
    let wanted = go_mod
        .lines()
        .find_map(|line| line.strip_prefix("go "))
        .unwrap_or_default();
    let found = Child::new("go", "env GOVERSION")
        .inside(modules.to_owned())
        .output();
    let problem = match found {
        Ok(found) if is_enough(&found, wanted) => return Ok(()),
        Ok(found) => format!("the `go` on the PATH is {found}"),
        Err(failure) => failure.reason,
    };
    Err(Failure::new(format!(
        "etcd is built with Go {wanted} or later: {problem}; install one from https://go.dev/dl"
    )))
}

/// Whether a version as `go env GOVERSION` prints it is at least the one that a go.mod asks for.
fn is_enough(found: &str, wanted: &str) -> bool {
    let numbers = |version: &str| -> Vec<u32> {
        let version = version.split_whitespace().next().unwrap_or_default();
        let parts = version.trim_start_matches("go").split('.');
        let digits = |part: &str| {
            let end = part.find(|it: char| !it.is_ascii_digit());
            part[..end.unwrap_or(part.len())].parse().unwrap_or(0)
        };
        parts.map(digits).collect()
    };
    numbers(found) >= numbers(wanted)
}

fn read(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path)
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))
}

/// Where cargo tools are installed, from the root.
const TOOLS: &str = "target/tools";
/// Where the programs of etcd are built, from the root.
const ETCD: &str = "target/etcd";
/// The Go modules they are built from, in pinned versions.
const ETCD_MODULES: &str = "tools/etcd";

#[cfg(test)]
mod tests {
    use super::{check_go, is_enough};

    #[test]
    fn a_go_is_new_enough_by_its_numbers_and_not_by_its_letters() {
        for (found, enough) in [
            ("go1.26.0", true),
            ("go1.26.8", true),
            ("go1.27rc1", true),
            ("go1.100.0", true),
            ("go1.25.9", false),
            ("go1.9", false),
            ("", false),
        ] {
            assert_eq!(is_enough(found, "1.26.0"), enough, "{found}");
        }
    }

    #[test]
    fn a_go_that_cannot_build_etcd_is_named_with_the_one_that_can() {
        let nowhere = std::env::temp_dir().join("x-there-is-no-such-folder");
        let refused = check_go(&nowhere, "module a\n\ngo 1.26.0\n");
        let reason = refused.expect_err("no go runs there").reason;
        assert!(reason.contains("Go 1.26.0 or later"), "{reason}");
        assert!(reason.contains("https://go.dev/dl"), "{reason}");
    }
}
