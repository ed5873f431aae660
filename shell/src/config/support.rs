//! Checks the flags whose features are not implemented. A flag that would be dangerous to ignore is an error.

use super::error::ConfigError;
use super::flag_table::{Flag, Kind, Support};
use super::url::Url;
use super::value::{self, FlagValues, Value};

/// Returns the flags that have no effect, or an error for the first one that would be dangerous to ignore.
pub(super) fn check(settings: &FlagValues) -> Result<Vec<&'static str>, ConfigError> {
    let mut inert = Vec::new();
    for (flag, value, _) in settings.given() {
        let is_default = flag.kind != Kind::Ignored && *value == value::default_value(flag);
        match flag.support {
            Support::Refused(why) if !is_default => {
                return Err(ConfigError::Unsupported {
                    setting: settings.setting(flag.name),
                    why: why.to_owned(),
                });
            }
            Support::Inert if !is_default => inert.push(flag.name),
            _ => {}
        }
        check_value(settings, flag, value)?;
    }
    Ok(inert)
}

/// Checks for unsupported values of supported flags.
fn check_value(settings: &FlagValues, flag: &Flag, value: &Value) -> Result<(), ConfigError> {
    match value {
        Value::Urls(urls) => urls
            .iter()
            .try_for_each(|url| check_url(settings, flag, url)),
        Value::Cluster(members) => members
            .values()
            .flatten()
            .try_for_each(|url| check_url(settings, flag, url)),
        _ => Ok(()),
    }
}

fn check_url(settings: &FlagValues, flag: &Flag, url: &Url) -> Result<(), ConfigError> {
    let has_address = url.is_unix() || url.socket_address().is_some();
    if flag.kind == Kind::ListenUrls && !has_address {
        return Err(ConfigError::ListenNeedsIp {
            setting: settings.setting(flag.name),
            url: url.clone(),
        });
    }
    Ok(())
}
