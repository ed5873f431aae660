//! Reads the command line by the rules of Go's flag package.

use std::ffi::OsString;

use super::error::{ConfigError, SettingOrigin};
use super::flag_table;
use super::value::FlagValues;

/// The result of reading the command line.
#[derive(Debug)]
pub(super) enum CommandLine {
    /// `-h` or `--help`, without an error before it.
    Help(Option<String>),
    /// These flags. `--version` is one of them.
    Flags(FlagValues),
}

/// Reads the arguments after the program's name, up to the first error or `--help`.
pub(super) fn read(args: impl Iterator<Item = OsString>) -> Result<CommandLine, ConfigError> {
    let mut args = args.map(|arg| {
        arg.into_string()
            .map_err(|arg| ConfigError::NotUtf8(arg.to_string_lossy().into_owned()))
    });
    let mut settings = FlagValues::default();
    while let Some(arg) = args.next().transpose()? {
        let Some(undashed) = arg.strip_prefix('-').filter(|rest| !rest.is_empty()) else {
            return Err(match arg.as_str() {
                "gateway" | "grpc-proxy" => ConfigError::Proxy(arg),
                _ => ConfigError::NotAFlag(arg),
            });
        };
        let body = undashed.strip_prefix('-').unwrap_or(undashed);
        if body.is_empty() {
            // `--` ends the flags: everything after it is an argument.
            return match args.next().transpose()? {
                Some(positional) => Err(ConfigError::NotAFlag(positional)),
                None => Ok(CommandLine::Flags(settings)),
            };
        }
        if body.starts_with(['-', '=']) {
            return Err(ConfigError::BadFlagSyntax(arg));
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        // The command line of an older etcd must keep working when only its image is changed.
        if flag_table::is_former_switch(name) || ["enable-v2=false", "proxy=off"].contains(&body) {
            settings
                .warnings
                .push(format!("--{name} has no effect: etcd has removed it"));
            continue;
        }
        let successor = flag_table::successor(name);
        settings
            .warnings
            .extend(successor.map(|it| format!("--{name} is now called --{}", it.name)));
        let Some(flag) = flag_table::find(name).or(successor) else {
            if name == "help" || name == "h" {
                return Ok(CommandLine::Help(value));
            }
            return Err(ConfigError::UnknownFlag {
                name: name.to_owned(),
                nearest: flag_table::nearest(name),
            });
        };
        let value = match value {
            Some(value) => value,
            None if flag.is_boolean() => "true".to_owned(),
            None => args
                .next()
                .transpose()?
                .ok_or(ConfigError::MissingArgument(flag.name))?,
        };
        settings.set(flag, &value, SettingOrigin::CommandLine)?;
    }
    Ok(CommandLine::Flags(settings))
}
