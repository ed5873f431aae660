//! Reads `--initial-cluster-file`, and turns the listed members into the text that members compare.

use std::fs;

use anyhow::{Result, ensure};
use metastore_core::raft::Force;

use super::error::ConfigError;
use super::value::{FlagValues, parse_cluster};
use super::{ClusterState, Config};

impl Config {
    /// Whether the member has `--initial-cluster-state auto`.
    pub fn is_managed(&self) -> bool {
        self.initial_cluster_state == ClusterState::Auto
    }

    /// Whether the member has that state and lists others, from which it could get its data again.
    pub fn is_managed_with_others(&self) -> bool {
        self.is_managed() && self.initial_cluster.len() > 1
    }

    /// What `--force-new-cluster` makes of the member with this id.
    pub fn force(&self, member_id: u64) -> Force {
        let urls = self.initial_advertise_peer_urls.iter();
        Force {
            member_id,
            peer_urls: urls.map(ToString::to_string).collect(),
            has_given_urls: self.has_given_peer_urls,
        }
    }

    /// The [`MemberList`](metastore_core::api::join::MemberList) to publish. It is empty unless the state is `auto`.
    pub(crate) fn member_list(&self) -> String {
        let members = self.initial_cluster.iter().filter(|_| self.is_managed());
        let entries =
            members.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        Vec::from_iter(entries).join(",")
    }

    /// Reads `--initial-cluster-file`, if it is set. Commas or white space separate its entries.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid. The list then stays as it was.
    pub(crate) fn read_member_list(&mut self) -> Result<()> {
        let Some(path) = &self.initial_cluster_file else {
            return Ok(());
        };
        let text = fs::read_to_string(path)?.replace(',', " ");
        let members = parse_cluster(&Vec::from_iter(text.split_whitespace()).join(","))?;
        ensure!(
            !members.is_empty(),
            "the file lists no member; write one name=url on each line"
        );
        let before = std::mem::replace(&mut self.initial_cluster, members);
        Ok(self
            .check_shared_urls()
            .inspect_err(|_| self.initial_cluster = before)?)
    }

    /// A member that is about to be removed may be missing from its own list.
    fn check_shared_urls(&self) -> Result<(), ConfigError> {
        match self.listed_peer_urls() {
            Ok(_) | Err(ConfigError::NotInInitialCluster(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Reads the file, and checks that a member in the state `auto` has a list.
pub(super) fn complete(config: &mut Config, settings: &FlagValues) -> Result<(), ConfigError> {
    const FILE: &str = "initial-cluster-file";
    let invalid = |flag, reason: &str| settings.invalid(flag, settings.text(flag), reason.into());
    let has_list = settings.is_given("initial-cluster");
    if config.initial_cluster_file.is_some() && (has_list || config.discovery.is_some()) {
        return Err(invalid(
            FILE,
            "it cannot be combined with --initial-cluster or discovery",
        ));
    }
    config
        .read_member_list()
        .map_err(|error| invalid(FILE, &error.to_string()))?;
    if !config.is_managed() {
        return Ok(());
    }
    // Such members keep their command line, so the flag would force a member at every restart.
    if config.force_new_cluster {
        return Err(invalid(
            "initial-cluster-state",
            "it cannot be combined with --force-new-cluster; remove that flag. To force a member, stop it and run \
             `metastore force-new-cluster DATA_DIR`",
        ));
    }
    // The default list has only this member, which would then bootstrap a cluster of its own.
    if !has_list && config.initial_cluster_file.is_none() {
        return Err(invalid(
            "initial-cluster-state",
            "list all members in --initial-cluster or --initial-cluster-file",
        ));
    }
    config.check_shared_urls()
}
