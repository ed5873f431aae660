//! Parses and stores flag values according to the kind of each flag.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};

use super::error::{ConfigError, Setting, SettingOrigin};
use super::feature_gates::FeatureGates;
use super::flag_table::{self, Flag, Kind};
use super::{LogOutput, duration};
use metastore_client::url::{self, Url};

/// A parsed value. The kind of the flag determines the variant.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Text(String),
    Bool(bool),
    Integer(i64),
    Duration(Duration),
    Urls(Vec<Url>),
    Cluster(BTreeMap<String, Vec<Url>>),
    List(Vec<String>),
    FeatureGates(FeatureGates),
    LogOutputs(Vec<LogOutput>),
}

/// Parses a value of the command line or the environment. The error says what was expected. If etcd accepts a value that
/// cannot be used, another one is returned, and `warnings` says so.
fn parse(flag: &Flag, text: &str, warnings: &mut Vec<String>) -> Result<Value> {
    let mut changed = |to: &dyn Display| {
        warnings.push(format!(
            "--{}={text} is out of range; using {to}",
            flag.name
        ))
    };
    let mut clamp = |number: i128, min: i64, max: i64| {
        let clamped = number.clamp(min.into(), max.into());
        if clamped != number {
            changed(&clamped);
        }
        Value::Integer(clamped.try_into().expect("it is between two i64"))
    };
    match flag.kind {
        Kind::Text | Kind::Ignored => Ok(Value::Text(text.to_owned())),
        Kind::Bool => parse_bool(text).map(Value::Bool),
        Kind::Integer(min, max) => parse_integer(text, min, max).map(Value::Integer),
        Kind::Unsigned(max) => {
            let number = whole_number(text).and_then(|it| u64::try_from(it).ok());
            Ok(clamp(
                number.ok_or_else(|| expected_number(0, i64::MAX))?.into(),
                0,
                max,
            ))
        }
        Kind::Signed(min, max) => Ok(clamp(
            parse_integer(text, i64::MIN, i64::MAX)?.into(),
            min,
            max,
        )),
        Kind::Duration => {
            let nanoseconds = u64::try_from(duration::parse_nanoseconds(text)?);
            let nanoseconds = nanoseconds.inspect_err(|_| changed(&0)).unwrap_or(0);
            Ok(Value::Duration(Duration::from_nanos(nanoseconds)))
        }
        Kind::Lenient(words) => {
            let word = parse_choice(text, words).inspect_err(|_| changed(&words[0]));
            Ok(Value::Text(word.unwrap_or_else(|_| words[0].to_owned())))
        }
        Kind::ListenUrls | Kind::AdvertiseUrls => url::parse_list(text)
            .map(Value::Urls)
            .map_err(|(item, error)| anyhow!("{error} (at {item:?})")),
        Kind::Cluster => parse_cluster(text).map(Value::Cluster),
        Kind::List => Ok(Value::List(split_list(text).map(str::to_owned).collect())),
        Kind::Choice(words) => parse_choice(text, words).map(Value::Text),
        Kind::AuthToken => parse_auth_token(text).map(Value::Text),
        Kind::Retention if duration::parse_nanoseconds(text).is_ok_and(|it| it < 0) => {
            changed(&0);
            Ok(Value::Text("0".to_owned()))
        }
        Kind::Retention => parse_retention(text).map(Value::Text),
        Kind::FeatureGates => FeatureGates::parse(text).map(Value::FeatureGates),
        Kind::LogOutputs => parse_log_outputs(split_list(text)).map(Value::LogOutputs),
    }
}

/// The values that were given, from all sources. Flags without one have their default.
#[derive(Debug, Default)]
pub(super) struct FlagValues {
    given: BTreeMap<&'static str, (Value, SettingOrigin)>,
    /// Says which values have been changed.
    pub(super) warnings: Vec<String>,
    /// The names of all settings in the source, even of empty and unknown ones.
    pub(super) mentioned: Vec<String>,
}

impl FlagValues {
    /// Parses and stores a value. It replaces an earlier one; an empty value removes it.
    pub(super) fn set(
        &mut self,
        flag: &'static Flag,
        text: &str,
        origin: SettingOrigin,
    ) -> Result<(), ConfigError> {
        self.mentioned.push(flag.name.into());
        if text.is_empty() && !flag.is_boolean() && !flag.is_number() && flag.kind != Kind::Duration
        {
            self.given.remove(flag.name);
            return Ok(());
        }
        match parse(flag, text, &mut self.warnings) {
            Ok(value) => {
                self.keep(flag, value, origin);
                Ok(())
            }
            Err(reason) => Err(invalid(flag, text, reason, origin)),
        }
    }

    /// Stores a value that is parsed already.
    pub(super) fn keep(&mut self, flag: &'static Flag, value: Value, origin: SettingOrigin) {
        self.given.insert(flag.name, (value, origin));
    }

    /// The given values, in the order of the names.
    pub(super) fn given(&self) -> impl Iterator<Item = (&'static Flag, &Value, &SettingOrigin)> {
        self.given
            .iter()
            .map(|(name, (value, origin))| (row(name), value, origin))
    }

    /// Whether the flag was given, even with its default.
    pub(super) fn is_given(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    /// The flag and its source, for errors.
    pub(super) fn setting(&self, name: &str) -> Setting {
        let origin = self
            .given
            .get(name)
            .map_or(SettingOrigin::CommandLine, |(_, origin)| origin.clone());
        Setting {
            flag: row(name).name,
            origin,
        }
    }

    /// An error about the value of a flag.
    pub(super) fn invalid(&self, name: &str, value: String, reason: String) -> ConfigError {
        ConfigError::InvalidValue {
            setting: self.setting(name),
            value,
            reason,
        }
    }

    pub(super) fn text(&self, name: &str) -> String {
        match self.value(name) {
            Value::Text(text) => text,
            other => unexpected(name, &other),
        }
    }

    /// A path, `None` if empty.
    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.text(name))
            .filter(|text| !text.is_empty())
            .map(PathBuf::from)
    }

    pub(super) fn bool(&self, name: &str) -> bool {
        match self.value(name) {
            Value::Bool(value) => value,
            other => unexpected(name, &other),
        }
    }

    pub(super) fn signed(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Integer(value) => value,
            other => unexpected(name, &other),
        }
    }

    /// The value of a flag whose bounds exclude negative numbers.
    pub(super) fn unsigned(&self, name: &str) -> u64 {
        u64::try_from(self.signed(name))
            .expect("the flag table bounds this number from below by zero")
    }

    /// The value of a flag whose bounds fit into 32 bits.
    pub(super) fn unsigned_32(&self, name: &str) -> u32 {
        u32::try_from(self.signed(name)).expect("the flag table bounds this number to 32 bits")
    }

    pub(super) fn duration(&self, name: &str) -> Duration {
        match self.value(name) {
            Value::Duration(value) => value,
            other => unexpected(name, &other),
        }
    }

    pub(super) fn urls(&self, name: &str) -> Vec<Url> {
        match self.value(name) {
            Value::Urls(urls) => urls,
            other => unexpected(name, &other),
        }
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        match self.value(name) {
            Value::List(items) => items,
            other => unexpected(name, &other),
        }
    }

    /// The given value, or the default.
    pub(super) fn value(&self, name: &str) -> Value {
        match self.given.get(name) {
            Some((value, _)) => value.clone(),
            None => default_value(row(name)),
        }
    }
}

/// The parsed default of a flag; an empty text for a choice without one.
pub(super) fn default_value(flag: &Flag) -> Value {
    if flag.default.is_empty() && matches!(flag.kind, Kind::Choice(_)) {
        return Value::Text(String::new());
    }
    match parse(flag, flag.default, &mut Vec::new()) {
        Ok(value) => value,
        Err(reason) => panic!(
            "the flag table's default of --{} does not parse: {reason}",
            flag.name
        ),
    }
}

/// The error for a value that does not fit its flag.
pub(super) fn invalid(
    flag: &Flag,
    value: &str,
    reason: anyhow::Error,
    origin: SettingOrigin,
) -> ConfigError {
    ConfigError::InvalidValue {
        setting: Setting {
            flag: row(flag.name).name,
            origin,
        },
        value: value.to_owned(),
        reason: reason.to_string(),
    }
}

fn row(name: &str) -> &'static Flag {
    flag_table::find(name).unwrap_or_else(|| panic!("--{name} is not in the flag table"))
}

fn unexpected(name: &str, value: &Value) -> ! {
    panic!("--{name} is asked for as another kind than the flag table gives it: {value:?}")
}

/// The elements of a comma-separated list, without empty ones.
pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// Parses the names of log destinations.
pub(super) fn parse_log_outputs<'a>(
    names: impl Iterator<Item = &'a str>,
) -> Result<Vec<LogOutput>> {
    let names: Vec<&str> = names.collect();
    if names.len() > 1 && names.contains(&"default") {
        bail!("default cannot be combined with other outputs; write stderr instead");
    }
    let mut outputs = Vec::new();
    for name in names {
        let output = match name {
            // systemd puts stderr into the journal.
            "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            path => LogOutput::File(PathBuf::from(path)),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }
    if outputs.is_empty() {
        bail!("expected default, stderr, stdout or a file path");
    }
    Ok(outputs)
}

fn parse_bool(text: &str) -> Result<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => bail!("expected true or false"),
    }
}

fn parse_integer(text: &str, min: i64, max: i64) -> Result<i64> {
    let number = whole_number(text).and_then(|it| i64::try_from(it).ok());
    let number = number.filter(|it| (min..=max).contains(it));
    number.ok_or_else(|| expected_number(min, max))
}

/// A number as Go's flag package reads it. It may be `0x10` or `100_000`, and a leading 0 makes it octal.
pub(super) fn whole_number(text: &str) -> Option<i128> {
    let unsigned = text.trim_start_matches(['+', '-']);
    let sign = &text[..text.len() - unsigned.len()];
    let lower = unsigned.to_ascii_lowercase();
    let (digits, radix) = match lower.as_bytes() {
        [b'0', b'x', ..] => (&lower[2..], 16),
        [b'0', b'b', ..] => (&lower[2..], 2),
        [b'0', b'o', ..] => (&lower[2..], 8),
        [b'0', _, ..] => (&lower[1..], 8),
        _ => (&lower[..], 10),
    };
    // An underscore may be between digits, or between the prefix of the base and a digit.
    let misplaced = digits.ends_with('_') || digits.contains("__");
    if misplaced || radix == 10 && digits.starts_with('_') || sign.len() > 1 {
        return None;
    }
    i128::from_str_radix(&format!("{sign}{}", digits.replace('_', "")), radix).ok()
}

fn expected_number(min: i64, max: i64) -> anyhow::Error {
    match (min, max) {
        (i64::MIN, _) => anyhow!("expected a whole number"),
        (_, i64::MAX) => anyhow!("expected a whole number of at least {min}"),
        _ => anyhow!("expected a whole number from {min} to {max}"),
    }
}

/// One of some words, in lower or upper case.
fn parse_choice(text: &str, words: &[&str]) -> Result<String> {
    let known = words.iter().find(|word| word.eq_ignore_ascii_case(text));
    known
        .map(|word| (*word).to_owned())
        .with_context(|| format!("expected {}", words.join(" or ")))
}

fn parse_auth_token(text: &str) -> Result<String> {
    if text == "simple" || text.starts_with("simple,") || text == "jwt" || text.starts_with("jwt,")
    {
        return Ok(text.to_owned());
    }
    bail!("expected simple, or jwt with its options")
}

/// A retention of zero in any unit becomes the text `0`, which means off in both modes.
fn parse_retention(text: &str) -> Result<String> {
    let is_zero = match text.parse::<u64>() {
        Ok(number) => number == 0,
        Err(_) => duration::parse_nanoseconds(text)? == 0,
    };
    Ok(if is_zero {
        "0".to_owned()
    } else {
        text.to_owned()
    })
}

pub(super) fn parse_cluster(text: &str) -> Result<BTreeMap<String, Vec<Url>>> {
    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for item in split_list(text) {
        let (name, url) = item
            .split_once('=')
            .filter(|(name, _)| !name.is_empty())
            .with_context(|| format!("expected name=url (at {item:?})"))?;
        let url = url
            .parse::<Url>()
            .map_err(|error| anyhow!("{error} (at {item:?})"))?;
        members.entry(name.to_owned()).or_default().push(url);
    }
    for urls in members.values_mut() {
        urls.sort();
        urls.dedup();
    }
    Ok(members)
}
