//! The texts of `--help` and `--version`.

use super::flag_table::{self, Flag, SECTIONS, Support};

/// The flags on the first screen.
const COMMON: [&str; 9] = [
    "name",
    "data-dir",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "cert-file",
    "key-file",
];

/// The flags of one group or of `all`. For anything else, one screen with the common ones, followed by `commands`.
pub fn usage(group: Option<&str>, commands: &str) -> String {
    let is_wanted =
        |name: &str| group.is_some_and(|it| it == "all" || it.eq_ignore_ascii_case(name));
    let mut text = String::new();
    for (section, flags) in SECTIONS.iter().filter(|(name, _)| is_wanted(name)) {
        text += &format!("{section}:\n");
        text.extend(
            flags
                .iter()
                .map(|it| format!("  --{}\n    {}\n", it.name, description(it))),
        );
    }
    if !text.is_empty() {
        return text;
    }
    let common: String = COMMON
        .into_iter()
        .filter_map(flag_table::find)
        .map(|it| format!("  --{:<28} {}\n", it.name, it.help))
        .collect();
    let groups: String = SECTIONS
        .iter()
        .map(|(name, _)| name.to_lowercase() + ", ")
        .collect();
    format!("{USAGE}\n{common}\n{SOURCES}\nGroups: {groups}all.\n{commands}")
}

/// What a flag does, with its default.
pub fn description(flag: &Flag) -> String {
    match (flag.support, flag.default) {
        (Support::Inert(why), _) => format!("No effect: {why}."),
        (Support::Supported, "") => flag.help.to_owned(),
        (Support::Supported, default) => format!("{} Default: {default}", flag.help),
    }
}

/// The four lines that etcd prints, with the version of the API that is served: scripts find them by their position and
/// their beginning. Then the version of this program.
pub fn version_text() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {}\nGo Version: none\nGo OS/Arch: {}/{}\nmetastore Version: {}\nRust Version: {}\n",
        option_env!("METASTORE_GIT_SHA").unwrap_or("unknown"),
        std::env::consts::OS,
        architecture(std::env::consts::ARCH),
        env!("CARGO_PKG_VERSION"),
        env!("CARGO_PKG_RUST_VERSION"),
    )
}

/// Go's name for the architecture.
fn architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

/// The etcd version whose API this server has. Clients and tools decide by it which requests they send.
pub const ETCD_VERSION: &str = "3.7.0";

/// The same without its last number.
pub const ETCD_CLUSTER_VERSION: &str = "3.7";

const USAGE: &str = "\
Usage:
  metastore [flags]                  start a member; the flags are etcd's
  metastore [flags] --check-config   check them, and start nothing
  metastore COMMAND [arguments]      run a command; `metastore help [COMMAND]` describes them
  metastore --help=GROUP|--version   list the flags of a group, or print the version
  metastore --generate=KIND          print the man page, or completions for bash, zsh or fish
";

/// Explains how flags, environment variables and the configuration file combine.
pub const SOURCES: &str = "\
Each flag can be set by an environment variable instead: METASTORE_DATA_DIR or ETCD_DATA_DIR for --data-dir.
METASTORE_ takes precedence over ETCD_. Setting both a flag and its variable is an error.
With --config-file, all other flags and variables are ignored.
";
