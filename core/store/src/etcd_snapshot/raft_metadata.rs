//! Reads what the database of an etcd member says about its cluster. A restore ignores this, but a conversion needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use metastore_proto::authpb::{Permission, Role};
use metastore_proto::etcdserverpb::AlarmMember;
use prost::Message;
use serde_json::Value;

use super::bbolt::{ReadAt, Reader};
use super::{invalid, schema};

/// The version of an etcd cluster. Its members run that minor release or the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// 3.5 or earlier, or not known yet.
    #[default]
    V3_5,
    /// 3.6.
    V3_6,
    /// 3.7 or later.
    V3_7,
}

/// The position of a database in the raft log, its members, and what else decides how etcd applies an entry.
#[derive(Default)]
pub struct RaftMetadata {
    /// The index of the last applied entry.
    pub index: u64,
    /// The term of that entry, or 0 if it was not recorded.
    pub term: u64,
    /// The version of the cluster.
    pub release: Release,
    /// Each member as JSON.
    pub(crate) members: Vec<Vec<u8>>,
    /// The voters according to raft. After a restore they are those of the former cluster.
    pub(crate) voters: BTreeSet<u64>,
    /// The learners according to raft.
    pub(crate) learners: Vec<u64>,
    pub(crate) removed: BTreeSet<u64>,
    /// Pairs of member id and `AlarmType`.
    pub(crate) alarms: BTreeSet<(u64, i32)>,
    /// The permissions of each role, exactly as they are stored.
    pub(crate) roles: BTreeMap<String, Vec<Permission>>,
}

impl RaftMetadata {
    /// Reads a few pages of a database.
    ///
    /// # Errors
    /// `InvalidData` if they are damaged.
    pub fn read(source: &dyn ReadAt) -> io::Result<Self> {
        let (mut reader, mut found) = (Reader::open(source)?, Self::default());
        let number = |bytes: &[u8]| {
            bytes
                .try_into()
                .map(u64::from_be_bytes)
                .map_err(|_| invalid("not a number"))
        };
        reader.read(schema::META, |key, value| {
            match key {
                b"consistent_index" => found.index = number(value)?,
                b"term" => found.term = number(value)?,
                b"confState" => {
                    let state: Value = serde_json::from_slice(value)?;
                    let ids = |name: &str| {
                        let list = state[name].as_array().into_iter().flatten();
                        list.filter_map(Value::as_u64)
                    };
                    (found.voters, found.learners) =
                        (ids("voters").collect(), ids("learners").collect());
                }
                _ => {}
            }
            Ok(())
        })?;
        reader.read("members", |_, json| {
            found.members.push(json.to_vec());
            Ok(())
        })?;
        reader.read("members_removed", |id, _| {
            found
                .removed
                .extend(u64::from_str_radix(&String::from_utf8_lossy(id), 16));
            Ok(())
        })?;
        reader.read("alarm", |key, _| {
            let AlarmMember { member_id, alarm } = Message::decode(key)?;
            found.alarms.insert((member_id, alarm));
            Ok(())
        })?;
        reader.read(schema::ROLES, |name, role| {
            let name = String::from_utf8_lossy(name).into_owned();
            found.roles.insert(name, Role::decode(role)?.key_permission);
            Ok(())
        })?;
        found.release = read_release(&mut reader)?;
        Ok(found)
    }
}

fn read_release(reader: &mut Reader<'_>) -> io::Result<Release> {
    let mut release = Release::default();
    reader.read("cluster", |key, value| {
        if key == b"clusterVersion" {
            let text = String::from_utf8_lossy(value);
            release = match text.split('.').nth(1).and_then(|it| it.parse().ok()) {
                Some(..=5_u32) => Release::V3_5,
                Some(6) => Release::V3_6,
                Some(_) => Release::V3_7,
                None => return Err(invalid("not a version")),
            };
        }
        Ok(())
    })?;
    Ok(release)
}
