//! `--hints`: messages speak of flags and directories, but the user of a Helm chart has only values and volume claims.
//! Whoever deploys a member knows the translation, so it is part of the configuration.

use std::collections::BTreeMap;

use super::error::ConfigError;
use super::value::FlagValues;

/// Sentences of advice, by the phrase that calls for each.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hints(BTreeMap<String, String>);

impl Hints {
    pub(super) fn of(settings: &FlagValues) -> Result<Self, ConfigError> {
        let text = settings.text("hints");
        if text.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_str(&text).map(Self).map_err(|error| {
            let reason = format!("it must be a JSON object of strings: {error}");
            settings.invalid("hints", text, reason)
        })
    }

    /// The advice for a message that consists of these texts, if any of them has a phrase.
    pub(crate) fn find(&self, texts: &[&str]) -> Option<String> {
        let mut found: Vec<&str> = Vec::new();
        for (phrase, advice) in &self.0 {
            if texts.iter().any(|it| it.contains(phrase)) && !found.contains(&advice.as_str()) {
                found.push(advice);
            }
        }
        (!found.is_empty()).then(|| found.join(" "))
    }
}
