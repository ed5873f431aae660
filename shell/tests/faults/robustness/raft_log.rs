//! Reads the order of the committed requests from the members' WALs, without asking a member.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use metastore_core::api::command::Request;
use metastore_core::raft::layout;
use metastore_core::raft::types::{Entry, LogId, command_of};
use metastore_core::storage::wal::{Expected, Record, SegmentHeader, decode_segment};
use prost::encoding::message::encode;

/// Holds every segment open, so that it can be read after its member has deleted it.
pub(crate) struct Segments {
    running: Sender<()>,
    by_inode: JoinHandle<BTreeMap<u64, File>>,
}

impl Segments {
    pub(crate) fn collect(data_dirs: impl Iterator<Item = PathBuf>) -> Self {
        let folders = Vec::from_iter(data_dirs.map(|it| it.join("member/wal")));
        let (running, stopped) = mpsc::channel();
        let by_inode = thread::spawn(move || {
            let (mut found, mut goes_on) = (BTreeMap::new(), true);
            while goes_on {
                goes_on = stopped.recv_timeout(Duration::from_millis(20))
                    == Err(RecvTimeoutError::Timeout);
                let paths = folders
                    .iter()
                    .flat_map(fs::read_dir)
                    .flatten()
                    .flatten()
                    .map(|it| it.path());
                let files = paths
                    .filter(|it| it.extension() == Some("wal".as_ref()))
                    .flat_map(File::open);
                found.extend(files.map(|it| (it.metadata().unwrap().ino(), it)));
            }
            found
        });
        Self { running, by_inode }
    }

    /// The records of each WAL, oldest first.
    fn records(self) -> impl Iterator<Item = Vec<Record>> {
        drop(self.running);
        let mut wals = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for mut file in self.by_inode.join().unwrap().into_values() {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).unwrap();
            let SegmentHeader {
                identity, segment, ..
            } = SegmentHeader::decode(&bytes).unwrap();
            let contents = decode_segment(
                &bytes,
                Expected {
                    identity,
                    segment,
                    first_batch: None,
                },
            )
            .unwrap();
            let records = contents
                .batches
                .iter()
                .flat_map(|it| it.records())
                .map(|it| it.to_record());
            let wal = wals
                .entry((identity.member_id, identity.wal_id))
                .or_default();
            wal.insert(segment, records.collect());
        }
        wals.into_values()
            .map(|it| it.into_values().flatten().collect())
    }

    /// The clients' requests in the log of the last leader, each as etcd's `InternalRaftRequest` in base64. The run has
    /// ended with a successful write, so they are committed.
    ///
    /// Snapshots leave gaps in each WAL. But by raft's log matching, an entry has the same predecessor in every log.
    /// Fails if two logs have different requests in one entry, because then there is no order to judge by.
    pub(crate) fn committed_requests(self) -> Result<Vec<String>, String> {
        let (mut requests, mut predecessors) = (BTreeMap::new(), BTreeMap::new());
        for records in self.records() {
            let mut log = BTreeMap::<u64, LogId>::new();
            for record in records {
                match record {
                    Record::Entry { index, payload } => {
                        let entry: Entry = layout::decode(&payload).unwrap();
                        let (id, request) = (entry.log_id, as_in_etcd(&entry));
                        let known = requests.entry(id).or_insert(request.clone());
                        if *known != request {
                            return Err(format!("entry {id} is both {known:?} and {request:?}"));
                        }
                        if let Some(before) = log.get(&index.wrapping_sub(1)) {
                            assert_eq!(predecessors.entry(id).or_insert(*before), before);
                        }
                        log.insert(index, id);
                    }
                    Record::Purge { index, payload } => {
                        log.insert(index, layout::decode(&payload).unwrap());
                    }
                    _ => {}
                }
            }
        }
        let last = requests.keys().next_back();
        let ids = Vec::from_iter(std::iter::successors(last, |it| predecessors.get(it)));
        assert_eq!(ids.last().unwrap().index, 0, "the WALs have a gap");
        let oldest_first = ids.iter().rev();
        Ok(oldest_first.filter_map(|it| requests[it].clone()).collect())
    }
}

/// The tags are those of etcd's `raft_internal.proto`. Its traffic causes no other entries that change keys.
fn as_in_etcd(entry: &Entry) -> Option<String> {
    let bytes = &mut Vec::new();
    match command_of(entry)?.request() {
        Request::Put(it) => encode(4, it, bytes),
        Request::DeleteRange(it) => encode(5, it, bytes),
        Request::Txn(it) => encode(6, it, bytes),
        Request::Compact(it) => encode(7, it, bytes),
        Request::LeaseGrant(it) => encode(8, it, bytes),
        Request::LeaseRevoke(it) => encode(9, it, bytes),
        _ => return None,
    }
    Some(BASE64_STANDARD.encode(bytes))
}
