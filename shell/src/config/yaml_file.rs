//! Reads the YAML configuration file, which replaces flags and variables.
//!
//! Keys are the names of flags, in lower or upper case, except in nested sections. A duration without a unit is in
//! nanoseconds. Unknown keys are ignored with a warning, as in etcd, but a misspelt security setting is an error.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use yaml_rust2::Yaml;

use super::error::{ConfigError, SettingOrigin};
use super::flag_table::{self, Flag, Kind, Support};
use super::value::{self, FlagValues, Value};
use super::yaml_tree;

/// Parses the text of a file. `path` is used in errors only.
pub(super) fn read(
    text: &str,
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<FlagValues, ConfigError> {
    let malformed = |fault: String| ConfigError::FileMalformed {
        path: path.to_owned(),
        fault,
    };
    let document =
        yaml_tree::parse(text).map_err(|error| malformed(one_line(&error.to_string())))?;
    for key in document.repeated_keys.iter().map(key_name) {
        warnings.push(format!(
            "the key {key:?} of the configuration file is repeated, and the last value counts"
        ));
    }
    let mut reading = Reading {
        path,
        settings: FlagValues::default(),
        warnings,
    };
    match &document.root {
        Yaml::Null => {}
        Yaml::Hash(entries) => {
            for (key, node) in entries {
                reading.top_level(&key_name(key), node)?;
            }
        }
        _ => {
            return Err(malformed(
                "expected a mapping of settings, such as \"name: default\"".to_owned(),
            ));
        }
    }
    if document.is_followed {
        reading
            .warnings
            .push("only the first document of the configuration file is read".to_owned());
    }
    Ok(reading.settings)
}

struct Reading<'a> {
    path: &'a Path,
    settings: FlagValues,
    warnings: &'a mut Vec<String>,
}

impl Reading<'_> {
    fn top_level(&mut self, key: &str, node: &Yaml) -> Result<(), ConfigError> {
        self.settings.mentioned.push(key.into());
        match key {
            "client-transport-security" => self.section(key, CLIENT_SECURITY, node),
            "peer-transport-security" => self.section(key, PEER_SECURITY, node),
            "socket-options" => self.section(key, SOCKET_OPTIONS, node),
            "discovery-config" => self.section(key, DISCOVERY, node),
            // etcd reads these from the command line only. Its own sample file has a value of the last one that is
            // invalid there.
            "config-file" | "version" | "check-config" | "generate" | "discovery-fallback" => {
                self.ignored(key);
                Ok(())
            }
            _ => match flag_table::find(key) {
                Some(flag) => match self.set(flag, key, node) {
                    // etcd ignores several of these keys, whatever their values.
                    Err(error) if flag.support != Support::Supported => {
                        self.warnings.push(error.to_string());
                        Ok(())
                    }
                    result => result,
                },
                None if let Some(flag) = flag_table::successor(key) => {
                    self.warnings
                        .push(format!("the key {key:?} is now called {:?}", flag.name));
                    // etcd 3.7 ignores the key, whatever its value.
                    let error = self.set(flag, key, node).err();
                    self.warnings.extend(error.map(|it| it.to_string()));
                    Ok(())
                }
                None if FORMER_KEYS.contains(&key) || key.starts_with("experimental-") => {
                    let successor =
                        flag_table::nearest(key).filter(|_| key.starts_with("experimental-"));
                    let advice =
                        successor.map_or_else(String::new, |it| format!("; its successor is {it}"));
                    self.warnings.push(format!(
                        "the key {key:?} of the configuration file is ignored: etcd has removed it{advice}"
                    ));
                    Ok(())
                }
                None => {
                    let flags = flag_table::flags().map(|flag| flag.name);
                    self.unknown(key, key, flags.chain(SECTIONS))
                }
            },
        }
    }

    /// Ignores a key, unless it differs from a security setting in only a letter or two.
    fn unknown(
        &mut self,
        key: &str,
        path: &str,
        known: impl Iterator<Item = &'static str>,
    ) -> Result<(), ConfigError> {
        let distances = known.map(|known| (strsim::osa_distance(key, known), known));
        match distances.min() {
            Some((distance, nearest)) if distance <= 2 && distance * 4 <= key.len() => {
                let is_for_security = flag_table::is_for_security(nearest)
                    || [nearest, path]
                        .iter()
                        .any(|it| it.contains("-transport-security"));
                let error = ConfigError::MisspeltKey {
                    path: self.path.to_owned(),
                    key: path.to_owned(),
                    nearest,
                };
                if is_for_security {
                    return Err(error);
                }
                self.warnings.push(format!("{error} It is ignored"));
                Ok(())
            }
            _ => {
                self.ignored(path);
                Ok(())
            }
        }
    }

    fn section(
        &mut self,
        section: &str,
        keys: &[(&'static str, &str)],
        node: &Yaml,
    ) -> Result<(), ConfigError> {
        let entries = match node {
            Yaml::Null => return Ok(()),
            Yaml::Hash(entries) => entries,
            _ => {
                let flag = flag_table::find(keys[0].1).expect("sections name flags of the table");
                let reason = anyhow!("expected a mapping under {section}");
                return Err(value::invalid(
                    flag,
                    &scalar(node).unwrap_or_default(),
                    reason,
                    SettingOrigin::File(section.to_owned()),
                ));
            }
        };
        for (key, node) in entries {
            let key = key_name(key);
            let path = format!("{section}.{key}");
            match keys.iter().find(|(known, _)| *known == key) {
                Some((_, name)) => {
                    let flag = flag_table::find(name).expect("sections name flags of the table");
                    self.set(flag, &path, node)?;
                }
                None if keys == DISCOVERY && ["client", "secure", "auth"].contains(&&*key) => {
                    self.section(&path, keys, node)?
                }
                None => self.unknown(&key, &path, keys.iter().map(|(known, _)| *known))?,
            }
        }
        Ok(())
    }

    fn set(&mut self, flag: &'static Flag, key: &str, node: &Yaml) -> Result<(), ConfigError> {
        if *node == Yaml::Null {
            return Ok(());
        }
        let origin = SettingOrigin::File(key.to_owned());
        let parsed = match (flag.kind, node) {
            (Kind::Duration, _) if let Some(number) = whole_number(node) => {
                return self.settings.set(flag, &format!("{number}ns"), origin);
            }
            (kind, Yaml::Real(_))
                if (flag.is_number() || kind == Kind::Retention)
                    && let Some(number) = whole_number(node) =>
            {
                return self.settings.set(flag, &number.to_string(), origin);
            }
            (Kind::Bool, Yaml::String(word)) => parse_old_bool(word).map(Value::Bool),
            (Kind::List | Kind::LogOutputs, Yaml::Array(items)) if items.is_empty() => {
                return Ok(());
            }
            (Kind::List, Yaml::Array(items)) => texts(items).map(Value::List),
            (Kind::LogOutputs, Yaml::Array(items)) => texts(items)
                .and_then(|names| value::parse_log_outputs(names.iter().map(String::as_str)))
                .map(Value::LogOutputs),
            _ => match scalar(node) {
                Some(text) => return self.settings.set(flag, &text, origin),
                None => Err(anyhow!("expected a single value")),
            },
        };
        match parsed {
            Ok(parsed) => {
                self.settings.keep(flag, parsed, origin);
                Ok(())
            }
            Err(reason) => Err(value::invalid(
                flag,
                &scalar(node).unwrap_or_default(),
                reason,
                origin,
            )),
        }
    }

    fn ignored(&mut self, key: &str) {
        self.warnings.push(format!(
            "the key {key:?} of the configuration file is unknown and ignored"
        ));
    }
}

/// The booleans of YAML 1.1, which etcd accepts.
fn parse_old_bool(word: &str) -> Result<bool> {
    match word.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Ok(true),
        "false" | "no" | "off" | "n" => Ok(false),
        _ => bail!("expected true or false"),
    }
}

/// A whole number in any notation. Helm writes large ones with an exponent, such as `8.589934592e+09`.
fn whole_number(node: &Yaml) -> Option<i128> {
    let text = scalar(node)?;
    let real = || text.parse::<f64>().ok().filter(|it| it.fract() == 0.0);
    value::whole_number(&text).or_else(|| format!("{:.0}", real()?).parse().ok())
}

fn texts(items: &[Yaml]) -> Result<Vec<String>> {
    items
        .iter()
        .map(|item| scalar(item).context("expected a list of plain values"))
        .collect()
}

fn scalar(node: &Yaml) -> Option<String> {
    match node {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(value) => Some(value.to_string()),
        _ => None,
    }
}

fn key_name(key: &Yaml) -> String {
    let key = scalar(key).unwrap_or_else(|| "(not a plain key)".to_owned());
    key.to_ascii_lowercase()
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Sections: keys with other keys below them.
const SECTIONS: [&str; 4] = [
    "client-transport-security",
    "peer-transport-security",
    "socket-options",
    "discovery-config",
];

/// Keys that etcd has removed since 3.4, except those that begin with `experimental-`.
const FORMER_KEYS: &[&str] = &[
    "debug",
    "discovery",
    "discovery-proxy",
    "enable-v2",
    "log-output",
    "log-package-levels",
    "proxy",
    "proxy-dial-timeout",
    "proxy-failure-wait",
    "proxy-read-timeout",
    "proxy-refresh-interval",
    "proxy-write-timeout",
];

/// The keys of `client-transport-security` with their flags. There is no separate flag for the common names of clients.
/// Neither limit may be ignored, so both keys have the same flag.
const CLIENT_SECURITY: &[(&str, &str)] = &[
    ("cert-file", "cert-file"),
    ("key-file", "key-file"),
    ("client-cert-file", "client-cert-file"),
    ("client-key-file", "client-key-file"),
    ("client-cert-auth", "client-cert-auth"),
    ("trusted-ca-file", "trusted-ca-file"),
    ("client-crl-file", "client-crl-file"),
    ("auto-tls", "auto-tls"),
    ("allowed-cn", "client-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
];

const DISCOVERY: &[(&str, &str)] = &[
    ("token", "discovery-token"),
    ("endpoints", "discovery-endpoints"),
    ("dial-timeout", "discovery-dial-timeout"),
    ("request-timeout", "discovery-request-timeout"),
    ("keepalive-time", "discovery-keepalive-time"),
    ("keepalive-timeout", "discovery-keepalive-timeout"),
    ("insecure-transport", "discovery-insecure-transport"),
    (
        "insecure-skip-tls-verify",
        "discovery-insecure-skip-tls-verify",
    ),
    ("cert", "discovery-cert"),
    ("key", "discovery-key"),
    ("cacert", "discovery-cacert"),
    ("password", "discovery-password"),
    ("username", "discovery-user"),
];

const PEER_SECURITY: &[(&str, &str)] = &[
    ("cert-file", "peer-cert-file"),
    ("key-file", "peer-key-file"),
    ("client-cert-file", "peer-client-cert-file"),
    ("client-key-file", "peer-client-key-file"),
    ("client-cert-auth", "peer-client-cert-auth"),
    ("trusted-ca-file", "peer-trusted-ca-file"),
    ("client-crl-file", "peer-crl-file"),
    ("auto-tls", "peer-auto-tls"),
    ("allowed-cn", "peer-cert-allowed-cn"),
    ("allowed-hostname", "peer-cert-allowed-hostname"),
    (
        "skip-client-san-verification",
        "peer-skip-client-san-verification",
    ),
];

const SOCKET_OPTIONS: &[(&str, &str)] = &[
    ("reuse-port", "socket-reuse-port"),
    ("reuse-address", "socket-reuse-address"),
];
