//! Finds the members of an etcd cluster at the end of a log.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Log;
use super::entry::Change;
use crate::etcd_snapshot::{RaftMetadata, invalid};

const ADD: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

/// A member as etcd stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EtcdMember {
    /// Its id, which a conversion keeps.
    pub id: u64,
    /// Its name. It may be empty.
    pub name: String,
    /// The URLs at which the others reach it.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// Whether it has no vote.
    pub is_learner: bool,
}

/// Applies the membership changes in `log` to the members of its database, and returns the members by id.
///
/// # Errors
/// `InvalidData` if a member or a change cannot be decoded.
pub fn members_after(database: &RaftMetadata, log: &Log) -> io::Result<BTreeMap<u64, EtcdMember>> {
    let (mut members, mut removed) = (BTreeMap::new(), database.removed.clone());
    for json in &database.members {
        let mut member: EtcdMember = serde_json::from_slice(json)?;
        // Raft's own record wins, because some releases of 3.5 store a promotion only there and in the v2 store.
        member.is_learner &= !database.voters.contains(&member.id);
        members.insert(member.id, member);
    }
    for (index, change) in &log.changes {
        let Change::Membership(change) = change else {
            continue;
        };
        let id = change.member_id;
        if change.kind == REMOVE {
            removed.extend(members.remove(&id).map(|it| it.id));
            continue;
        }
        let json: Value = serde_json::from_slice(&change.context)?;
        if json["isPromote"] == true {
            members.entry(id).and_modify(|it| it.is_learner = false);
            continue;
        }
        let member: EtcdMember = serde_json::from_value(json)?;
        let mut used_urls = members
            .values()
            .filter(|it| it.id != id)
            .flat_map(|it| &it.peer_urls);
        match change.kind {
            // etcd rejects such a change when it applies it.
            _ if removed.contains(&id) || used_urls.any(|it| member.peer_urls.contains(it)) => {}
            ADD | ADD_LEARNER => _ = members.entry(id).or_insert(member),
            UPDATE => {
                _ = members
                    .entry(id)
                    .and_modify(|it| it.peer_urls = member.peer_urls)
            }
            _ => {
                return Err(invalid(format!(
                    "entry {index} is an unknown change of the membership"
                )));
            }
        }
    }
    Ok(members)
}
