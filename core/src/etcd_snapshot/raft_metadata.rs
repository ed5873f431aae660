//! Reads what the database of an etcd member says about its cluster. A restore ignores this, but a conversion needs it.

use std::collections::BTreeSet;
use std::io;

use metastore_proto::etcdserverpb::AlarmMember;
use prost::Message;
use serde_json::Value;

use super::bbolt::{ReadAt, Reader};
use super::{invalid, schema};

/// The position of a database in the raft log, its members and its alarms.
#[derive(Default)]
pub struct RaftMetadata {
    /// The index of the last applied entry.
    pub index: u64,
    /// The term of that entry, or 0 if it was not recorded.
    pub term: u64,
    /// Each member as JSON.
    pub(crate) members: Vec<Vec<u8>>,
    /// The voters according to raft. After a restore they are those of the former cluster.
    pub(crate) voters: BTreeSet<u64>,
    pub(crate) removed: BTreeSet<u64>,
    /// Pairs of member id and `AlarmType`.
    pub(crate) alarms: BTreeSet<(u64, i32)>,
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
                    found.voters.extend(
                        state["voters"]
                            .as_array()
                            .into_iter()
                            .flatten()
                            .filter_map(Value::as_u64),
                    );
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
        Ok(found)
    }
}
