//! Reads the variables `METASTORE_SOME_FLAG` and `ETCD_SOME_FLAG`. The former takes precedence.

use std::collections::{BTreeMap, BTreeSet};

use super::error::{ConfigError, SettingOrigin};
use super::flag_table;
use super::value::FlagValues;
use crate::config::version;

/// The prefixes of variables that set flags. Earlier ones override later ones.
const PREFIXES: [&str; 2] = ["METASTORE_", "ETCD_"];

/// The variables with one of these prefixes. An empty variable counts as unset.
#[derive(Debug)]
pub(super) struct Environment {
    variables: BTreeMap<String, String>,
    /// Their names, with those of the empty ones.
    pub(super) mentioned: Vec<String>,
}

impl Environment {
    /// Keeps the variables with one of the prefixes.
    pub(super) fn new(env: impl Iterator<Item = (String, String)>) -> Environment {
        let is_ours = |name: &str| PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let mut variables = BTreeMap::from_iter(env.filter(|(name, _)| is_ours(name)));
        let mentioned = variables.keys().cloned().collect();
        variables.retain(|_, value| !value.is_empty());
        Environment {
            variables,
            mentioned,
        }
    }

    /// The value for the flag whose variable has this name after its prefix.
    pub(super) fn get(&self, suffix: &str) -> Option<&str> {
        PREFIXES
            .iter()
            .find_map(|prefix| self.variables.get(&format!("{prefix}{suffix}")))
            .map(String::as_str)
    }

    /// The names of the variables that are set.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.variables.keys().map(String::as_str)
    }

    /// Adds the values from the environment to those from the command line. Setting both a flag and its variable is an
    /// error, and a variable that matches no flag causes a warning.
    pub(super) fn add_to(
        &self,
        settings: &mut FlagValues,
        warnings: &mut Vec<String>,
    ) -> Result<(), ConfigError> {
        let mut unknown: BTreeSet<&str> = self.variables.keys().map(String::as_str).collect();
        for flag in
            flag_table::flags().filter(|flag| flag.name != "version" && flag.name != "config-file")
        {
            let on_command_line = settings.is_given(flag.name);
            let mut is_set = false;
            for prefix in PREFIXES {
                let variable = format!("{prefix}{}", flag.variable());
                let Some(value) = self.variables.get(&variable) else {
                    continue;
                };
                unknown.remove(variable.as_str());
                if on_command_line {
                    return Err(ConfigError::Shadowed {
                        variable,
                        flag: flag.name,
                    });
                }
                if is_set {
                    warnings.push(format!(
                        "{variable} is ignored: METASTORE_{} is set too",
                        flag.variable()
                    ));
                    continue;
                }
                settings.set(flag, value, SettingOrigin::Variable(variable))?;
                is_set = true;
            }
        }
        unknown.retain(|it| !version::reads_variable(it));
        for variable in unknown {
            let name = variable
                .trim_start_matches("ETCD_")
                .to_ascii_lowercase()
                .replace('_', "-");
            if let Some(flag) =
                flag_table::successor(&name).filter(|it| !settings.is_given(it.name))
            {
                warnings.push(format!("{variable} is now called ETCD_{}", flag.variable()));
                settings.set(
                    flag,
                    &self.variables[variable],
                    SettingOrigin::Variable(variable.into()),
                )?;
                continue;
            }
            warnings.push(format!(
                "unrecognized environment variable {variable} is ignored"
            ));
        }
        Ok(())
    }
}
