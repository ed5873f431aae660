//! Parses `--feature-gates`, such as `InitialCorruptCheck=true,FastLeaseKeepAlive=false`. The gates are checked as etcd
//! checks them, but only `SetMemberLocalAddr` has an effect.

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
        // The features that are off by default are in alpha, and the others in beta.
        let stage = if *default { "AllBeta" } else { "AllAlpha" };
        let switched = self.switched.get(name).or(self.switched.get(stage));
        Some(switched.copied().unwrap_or(*default))
    }

    /// Whether the member connects to its peers from the address that it advertises.
    pub(super) fn sets_local_address(&self) -> bool {
        self.is_on(LOCAL_ADDRESS) == Some(true)
    }

    /// A warning about the gates that were switched in vain.
    pub(super) fn warning(&self) -> Option<String> {
        let switched = FEATURES
            .iter()
            .filter(|(name, default)| self.is_on(name) != Some(*default));
        let names: Vec<_> = switched
            .map(|it| it.0)
            .filter(|it| *it != LOCAL_ADDRESS)
            .collect();
        (!names.is_empty()).then(|| {
            format!(
                "--feature-gates has no effect for {}: hashes are always compared and leases always checkpointed; the \
                 other gates tune etcd's own code",
                names.join(", ")
            )
        })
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
            let (name, _) = FEATURES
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
            gates.switched.insert(name, on);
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

const LOCAL_ADDRESS: &str = "SetMemberLocalAddr";

/// Every feature and its default. The first two switch all features of their stage that are not mentioned.
const FEATURES: &[(&str, bool)] = &[
    ("AllAlpha", false),
    ("AllBeta", true),
    ("StopGRPCServiceOnDefrag", false),
    ("InitialCorruptCheck", false),
    ("CompactHashCheck", false),
    ("TxnModeWriteWithSharedBuffer", true),
    ("LeaseCheckpoint", false),
    ("LeaseCheckpointPersist", false),
    (LOCAL_ADDRESS, false),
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
            FeatureGates::parse("PriorityRequest=false")
                .unwrap()
                .warning(),
            None
        );
        let sets = |text| FeatureGates::parse(text).unwrap().sets_local_address();
        assert!(sets("AllAlpha=true") && !sets("SetMemberLocalAddr=false,AllAlpha=true"));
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
