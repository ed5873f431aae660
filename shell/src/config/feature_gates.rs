//! Parses `--feature-gates`, such as `InitialCorruptCheck=true,FastLeaseKeepAlive=false`. The gates are checked as etcd
//! checks them, but have no effect.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};

/// The state of all features. Those that are not mentioned have their default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FeatureGates {
    switched: BTreeMap<&'static str, bool>,
}

impl FeatureGates {
    /// Whether a feature is on. `None` for a name that is not in `FEATURES`.
    fn is_on(&self, name: &str) -> Option<bool> {
        let (name, default) = FEATURES.iter().find(|(known, _)| *known == name)?;
        Some(self.switched.get(name).copied().unwrap_or(*default))
    }

    /// Parses `Name=true,Other=false`; the error says what was expected.
    pub(super) fn parse(text: &str) -> Result<FeatureGates> {
        let mut gates = FeatureGates::default();
        for item in text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
        {
            let (name, switch) = item
                .split_once('=')
                .with_context(|| format!("expected Name=true or Name=false (at {item:?})"))?;
            let (name, default) = FEATURES
                .iter()
                .find(|(known, _)| *known == name.trim())
                .with_context(|| {
                    format!(
                        "unrecognized feature gate: {name}; the known gates are {}",
                        known_names()
                    )
                })?;
            let on = match switch.trim().to_ascii_lowercase().as_str() {
                "true" | "t" | "1" => true,
                "false" | "f" | "0" => false,
                _ => bail!("expected {name}=true or {name}=false"),
            };
            // Only deviations are stored, so that giving a default equals leaving it out.
            if on == *default {
                gates.switched.remove(name);
            } else {
                gates.switched.insert(name, on);
            }
        }
        if gates.is_on("LeaseCheckpointPersist") == Some(true)
            && gates.is_on("LeaseCheckpoint") != Some(true)
        {
            bail!("LeaseCheckpointPersist=true needs LeaseCheckpoint=true");
        }
        Ok(gates)
    }
}

/// The gate that replaced one of etcd's former flags: `InitialCorruptCheck` for `initial-corrupt-check`.
pub(super) fn of_former_flag(name: &str) -> Option<&'static str> {
    let name = name.strip_prefix("enable-").unwrap_or(name);
    let name = name.strip_suffix("-enabled").unwrap_or(name);
    let joined = name.replace('-', "");
    let mut names = FEATURES.iter().map(|(name, _)| *name);
    names.find(|known| known.eq_ignore_ascii_case(&joined))
}

fn known_names() -> String {
    FEATURES
        .iter()
        .map(|(name, _)| *name)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Every feature and its default.
const FEATURES: &[(&str, bool)] = &[
    ("StopGRPCServiceOnDefrag", false),
    ("InitialCorruptCheck", false),
    ("CompactHashCheck", false),
    ("TxnModeWriteWithSharedBuffer", true),
    ("LeaseCheckpoint", false),
    ("LeaseCheckpointPersist", false),
    ("SetMemberLocalAddr", false),
    ("FastLeaseKeepAlive", true),
    ("PriorityRequest", false),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gates_have_their_default_until_they_are_set() {
        let gates =
            FeatureGates::parse("InitialCorruptCheck=true, FastLeaseKeepAlive=False").unwrap();
        assert_eq!(gates.is_on("InitialCorruptCheck"), Some(true));
        assert_eq!(gates.is_on("FastLeaseKeepAlive"), Some(false));
        assert_eq!(gates.is_on("TxnModeWriteWithSharedBuffer"), Some(true));
        assert_eq!(gates.is_on("Nonsense"), None);
        assert_eq!(
            FeatureGates::parse("PriorityRequest=false").unwrap(),
            FeatureGates::default()
        );
    }

    #[test]
    fn unknown_gates_and_unmet_needs_are_refused() {
        let fault = |text: &str| FeatureGates::parse(text).unwrap_err().to_string();
        assert!(fault("Nonsense=true").starts_with("unrecognized feature gate: Nonsense"));
        assert!(fault("PriorityRequest").starts_with("expected Name=true"));
        assert!(fault("PriorityRequest=maybe").starts_with("expected PriorityRequest=true"));
        assert!(fault("LeaseCheckpointPersist=true").contains("needs LeaseCheckpoint=true"));
        assert!(FeatureGates::parse("LeaseCheckpointPersist=true,LeaseCheckpoint=true").is_ok());
    }
}
