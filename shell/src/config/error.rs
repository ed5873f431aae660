//! Configuration errors. Each is displayed as one line and has an exit code.

use std::fmt;
use std::path::PathBuf;

use metastore_client::url::Url;

/// The source of a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingOrigin {
    /// As a flag.
    CommandLine,
    /// In this environment variable.
    Variable(String),
    /// In the configuration file, under this key.
    File(String),
}

/// A flag and its source. It prints as `--flag`, with the source if that is not the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The flag without dashes.
    pub flag: &'static str,
    /// Its source.
    pub origin: SettingOrigin,
}

/// An error of the configuration. Its text is one line that says what is wrong and what to do.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// An argument that is not a flag.
    #[error("{0:?} is not a valid flag")]
    NotAFlag(String),
    /// One of etcd's commands that run a proxy instead of a member.
    #[error(
        "MetaStore has no {0} of its own; run `etcd {0}`, which works in front of a MetaStore cluster"
    )]
    Proxy(String),
    /// An argument that is not UTF-8.
    #[error("the argument {0:?} is not valid UTF-8; write it in UTF-8")]
    NotUtf8(String),
    /// An argument such as `---x` or `-=x`.
    #[error("bad flag syntax: {0:?}; write --flag or --flag=value")]
    BadFlagSyntax(String),
    /// A flag that does not exist.
    #[error("flag provided but not defined: -{name}; {}", advice(.name, .nearest.as_deref()))]
    UnknownFlag {
        /// What was given, without dashes.
        name: String,
        /// The flag that was probably meant, without dashes.
        nearest: Option<String>,
    },
    /// A flag at the end of the command line without its value.
    #[error("flag needs an argument: -{0}")]
    MissingArgument(&'static str),
    /// A value that does not fit its flag.
    #[error("invalid value {value:?} for {setting}: {reason}")]
    InvalidValue {
        /// The flag.
        setting: Setting,
        /// What was given.
        value: String,
        /// What was expected.
        reason: String,
    },
    /// A variable and a flag both set the same thing.
    #[error(
        "conflicting environment variable is shadowed by corresponding command-line flag: \
         {variable} and --{flag} are both set; unset one of them"
    )]
    Shadowed {
        /// The variable with its prefix.
        variable: String,
        /// The flag without dashes.
        flag: &'static str,
    },
    /// `--listen-client-urls` is set without `--advertise-client-urls`, so the member would advertise localhost.
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    AdvertiseRequired,
    /// A setting that cannot work without another one.
    #[error("{setting} needs {needed}")]
    Needs {
        /// What is set.
        setting: String,
        /// The flags that are missing.
        needed: String,
    },
    /// A setting for the protection of backups that has no effect.
    #[error(
        "{name} would be ignored, and the backups would be unprotected: it is empty, misspelt, or given beside a configuration file. Set {flag} to a path, or remove it"
    )]
    IgnoredKey {
        /// The argument, the variable or the key of the file.
        name: String,
        /// The flag that it seems to mean.
        flag: &'static str,
    },
    /// A listener can only be bound to an address.
    #[error(
        "{setting}: expected IP in URL for binding ({url}); use an IP address or localhost instead of a name"
    )]
    ListenNeedsIp {
        /// The flag.
        setting: Setting,
        /// The URL with the name.
        url: Url,
    },
    /// The same URL cannot serve both.
    #[error(
        "{url} is in both --listen-client-http-urls and --listen-client-urls; give each its own port"
    )]
    SharedListener {
        /// The URL in both.
        url: Url,
    },
    /// Followers would start elections although their leader works.
    #[error(
        "--election-timeout ({election} ms) must be at least 5 times --heartbeat-interval ({heartbeat} ms)"
    )]
    ElectionTooShort {
        /// In milliseconds.
        election: u64,
        /// In milliseconds.
        heartbeat: u64,
    },
    /// A timer with an interval of zero.
    #[error("--{0} must be above 0 ms")]
    IntervalZero(&'static str),
    /// A failed leader would be noticed too late.
    #[error("--election-timeout ({election} ms) must be at most {max} ms")]
    ElectionTooLong {
        /// In milliseconds.
        election: u64,
        /// In milliseconds.
        max: u64,
    },
    /// No listener would be left for clients or members.
    #[error("--{0} is empty; give it at least one URL")]
    NoUrls(&'static str),
    /// More than one source of the initial members is set.
    #[error("only one of --initial-cluster, --discovery-srv and --discovery-endpoints may be set")]
    SeveralBootstraps,
    /// `--initial-cluster` does not list this member.
    #[error("--initial-cluster does not list this member: add {0:?} with its URLs, or set --name")]
    NotInInitialCluster(String),
    /// `--initial-cluster` has other URLs for this member.
    #[error(
        "--initial-cluster gives {listed} for this member, but --initial-advertise-peer-urls is {advertised}; make them equal, or let them resolve to the same addresses"
    )]
    PeerUrlsDiffer {
        /// From `--initial-cluster`, comma-separated.
        listed: String,
        /// From `--initial-advertise-peer-urls`, comma-separated.
        advertised: String,
    },
    /// Two initial members have the same URL.
    #[error(
        "--initial-cluster gives {url} to both {first:?} and {second:?}; give each member its own peer URLs"
    )]
    SharedPeerUrl {
        /// The URL.
        url: Url,
        /// One of the members.
        first: String,
        /// The other.
        second: String,
    },
    /// The configuration file could not be read.
    #[error("cannot read the configuration file {}: {error}", path.display())]
    FileUnreadable {
        /// Its path.
        path: PathBuf,
        /// From the system.
        error: std::io::Error,
    },
    /// A key of the configuration file that is probably a misspelt security setting. It must not be ignored.
    #[error(
        "the configuration file {} has the unknown key {key:?}; did you mean {nearest:?}?",
        path.display()
    )]
    MisspeltKey {
        /// Its path.
        path: PathBuf,
        /// The key, with its section.
        key: String,
        /// The key that was probably meant.
        nearest: &'static str,
    },
    /// The configuration file is not a YAML mapping.
    #[error("cannot parse the configuration file {}: {fault}", path.display())]
    FileMalformed {
        /// Its path.
        path: PathBuf,
        /// What is wrong, with its place.
        fault: String,
    },
}

impl ConfigError {
    /// The process's exit code: 2 for a malformed command line, else 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            ConfigError::BadFlagSyntax(_)
            | ConfigError::UnknownFlag { .. }
            | ConfigError::MissingArgument(_) => 2,
            ConfigError::InvalidValue { setting, .. }
                if setting.origin == SettingOrigin::CommandLine =>
            {
                2
            }
            _ => 1,
        }
    }
}

fn advice(name: &str, nearest: Option<&str>) -> String {
    match nearest {
        _ if name.contains("enable-v2") => {
            "MetaStore has no v2 API, like etcd 3.6; remove this flag once no client uses that API"
                .to_owned()
        }
        Some(flag) => format!("did you mean --{flag}?"),
        None => "see metastore --help".to_owned(),
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{}", self.flag)?;
        match &self.origin {
            SettingOrigin::CommandLine => Ok(()),
            SettingOrigin::Variable(name) => write!(f, " (set by {name})"),
            SettingOrigin::File(key) => write!(f, " ({key} in the configuration file)"),
        }
    }
}
