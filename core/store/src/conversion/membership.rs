//! Finds the members of an etcd cluster at the end of a log.
//!
//! etcd 3.6 and later go by the members in their database. etcd 3.5 goes by its v2 store, which is saved in `.snap` files
//! and brought up to date from the WAL. Its database may have old URLs, former members and learners that were promoted.
//! Who has a vote is decided by raft's own record, which either list may contradict.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Log;
use super::entry::{Change, ConfChange};
use crate::etcd_snapshot::{RaftMetadata, Release, invalid};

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

/// The members after an entry of the log. The default is the state before the first entry.
#[derive(Default)]
pub struct Membership {
    /// The index of that entry.
    pub index: u64,
    members: BTreeMap<u64, EtcdMember>,
    removed: BTreeSet<u64>,
    /// Learners that etcd may list as voters, and then refuses to promote. In 3.5.16 a change of their URLs does that.
    mislabelled: BTreeSet<u64>,
}

/// A `.snap` file: the CRC-32C of a [`RaftSnapshot`], and its bytes.
#[derive(Message)]
struct SnapFile(
    #[prost(uint32, tag = "1")] u32,
    #[prost(bytes = "vec", tag = "2")] Vec<u8>,
);

/// The v2 store as JSON, and its learners and index.
#[derive(Message)]
struct RaftSnapshot(
    #[prost(bytes = "vec", tag = "1")] Vec<u8>,
    #[prost(message, required, tag = "2")] SnapshotMetadata,
);

#[derive(Message)]
struct SnapshotMetadata(
    #[prost(message, required, tag = "1")] Learners,
    #[prost(uint64, tag = "2")] u64,
);

#[derive(Message)]
struct Learners(#[prost(uint64, repeated, tag = "2")] Vec<u64>);

impl Membership {
    /// Returns the members from which the release that wrote `database` starts. `snap_files` yields the contents of the
    /// `.snap` files, the newest first. As in etcd, damaged ones are passed over.
    ///
    /// # Errors
    /// `InvalidData` if a member cannot be decoded, and the errors of `snap_files`.
    pub fn of(
        database: &RaftMetadata,
        snap_files: impl Iterator<Item = io::Result<Vec<u8>>>,
    ) -> io::Result<Self> {
        if database.release > Release::V3_5 {
            return Self::of_database(database);
        }
        for file in snap_files {
            let snapshot = SnapFile::decode(&*file?)
                .ok()
                .filter(|it| !it.1.is_empty() && crc32c::crc32c(&it.1) == it.0)
                .and_then(|it| RaftSnapshot::decode(&*it.1).ok());
            if let Some(RaftSnapshot(store, SnapshotMetadata(learners, index))) = snapshot
                && index <= database.index
            {
                let found = Self::of_v2_store(&serde_json::from_slice(&store)?, index)?;
                return Ok(found.with_learners(&learners.0));
            }
        }
        Ok(Self::default())
    }

    fn of_database(database: &RaftMetadata) -> io::Result<Self> {
        let mut members = BTreeMap::new();
        for json in &database.members {
            let mut member: EtcdMember = serde_json::from_slice(json)?;
            // Raft's own record wins, because some releases of 3.5 store a promotion only there and in the v2 store.
            member.is_learner &= !database.voters.contains(&member.id);
            members.insert(member.id, member);
        }
        let found = Self {
            index: database.index,
            members,
            removed: database.removed.clone(),
            ..Self::default()
        };
        Ok(found.with_learners(&database.learners))
    }

    fn with_learners(mut self, learners: &[u64]) -> Self {
        for member in self.members.values_mut() {
            if learners.contains(&member.id) && !std::mem::replace(&mut member.is_learner, true) {
                self.mislabelled.insert(member.id);
            }
        }
        self
    }

    /// The store has `/0/members/ID/raftAttributes` and `/0/removed_members/ID`, with hexadecimal ids.
    fn of_v2_store(store: &Value, index: u64) -> io::Result<Self> {
        let folder = |name: &str| {
            let nodes = store["Root"]["Children"]["0"]["Children"][name]["Children"].as_object();
            nodes.into_iter().flatten().map(|(id, node)| {
                let id = u64::from_str_radix(id, 16).map_err(|_| invalid("not a member id"))?;
                io::Result::Ok((id, &node["Children"]))
            })
        };
        let mut found = Self {
            index,
            ..Self::default()
        };
        for member in folder("members") {
            let (id, fields) = member?;
            let json = fields["raftAttributes"]["Value"].as_str();
            let member = serde_json::from_str(json.unwrap_or_default())?;
            found.members.insert(id, EtcdMember { id, ..member });
        }
        for member in folder("removed_members") {
            found.removed.insert(member?.0);
        }
        Ok(found)
    }

    /// Applies the membership changes in `log`, and returns the members by id.
    ///
    /// # Errors
    /// `InvalidData` if a change cannot be decoded, or if it is not certain whether etcd has accepted it.
    pub fn after(
        mut self,
        database: &RaftMetadata,
        log: &Log,
    ) -> io::Result<BTreeMap<u64, EtcdMember>> {
        let stored = Self::of_database(database)?;
        for (index, change) in &log.changes {
            if let Change::Membership(change) = change {
                self.apply(change, Some(&stored).filter(|it| *index <= it.index))
                    .map_err(|it| invalid(format!("cannot apply entry {index}: {it}")))?;
            }
        }
        // Names are published by ordinary entries, and serve only messages.
        for (id, EtcdMember { name, .. }) in stored.members {
            self.members.entry(id).and_modify(|it| it.name = name);
        }
        Ok(self.members)
    }

    /// `later` are the members of the database, if it has applied this change.
    fn apply(&mut self, change: &ConfChange, later: Option<&Self>) -> io::Result<()> {
        let (id, members) = (change.member_id, &mut self.members);
        if change.kind == REMOVE {
            self.removed.extend(members.remove(&id).map(|it| it.id));
            return Ok(());
        }
        let json: Value = serde_json::from_slice(&change.context)?;
        if json["isPromote"] == true {
            let is_refused = match later {
                _ if !self.mislabelled.contains(&id) => false,
                Some(later) => later.members.get(&id).is_some_and(|it| it.is_learner),
                None => return Err(invalid("its result depends on the release of etcd")),
            };
            members
                .entry(id)
                .and_modify(|it| it.is_learner &= is_refused);
            return Ok(());
        }
        let member: EtcdMember = serde_json::from_value(json)?;
        let others = || members.values().filter(|it| it.id != id);
        let is_url_used = others()
            .flat_map(|it| &it.peer_urls)
            .any(|it| member.peer_urls.contains(it));
        let is_second_learner = member.is_learner && others().any(|it| it.is_learner);
        let is_known = |it: &Self| it.members.contains_key(&id) || it.removed.contains(&id);
        match change.kind {
            // etcd rejects such a change when it applies it.
            _ if self.removed.contains(&id) || is_url_used => {}
            ADD | ADD_LEARNER if members.contains_key(&id) => {}
            ADD | ADD_LEARNER if is_second_learner && later.is_none() => {
                return Err(invalid("its result depends on etcd's limit of learners"));
            }
            ADD | ADD_LEARNER if is_second_learner && !later.is_some_and(is_known) => {}
            ADD | ADD_LEARNER => _ = members.insert(id, member),
            UPDATE => {
                if let Some(updated) = members.get_mut(&id) {
                    updated.peer_urls = member.peer_urls;
                    self.mislabelled.extend(updated.is_learner.then_some(id));
                }
            }
            _ => return Err(invalid("it is an unknown change of the membership")),
        }
        Ok(())
    }
}
