//! Finds the flags that have no effect, and the URLs that nothing can listen on.

use super::error::ConfigError;
use super::flag_table::{Flag, Kind, Support};
use super::value::{self, FlagValues, Value};
use metastore_client::url::Url;

/// Returns a warning for each flag that has no effect.
pub(super) fn check(settings: &FlagValues) -> Result<Vec<String>, ConfigError> {
    let mut inert = Vec::new();
    for (flag, value, _) in settings.given() {
        let is_default = flag.kind != Kind::Ignored && *value == value::default_value(flag);
        if let (Support::Inert(why), false) = (flag.support, is_default) {
            inert.push(format!("--{} has no effect: {why}", flag.name));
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
