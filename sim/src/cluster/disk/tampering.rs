//! Starts members on copies of a disk with which an operator or another program has tampered.
//!
//! A member in the cluster can lose its disk only once, and only if the others keep a quorum. Copies have no such limit,
//! so any file can be tampered with. The start must then either fail with an error that names a path, or find the
//! same vote, log and state as on the intact copy.

use std::path::{Path, PathBuf};

use metastore_core::raft;
use metastore_core::raft::types::{LogId, Vote};
use metastore_core::state::whole::WholeState;
use metastore_disk::data_dir::SNAP_DIR;
use metastore_disk::files::Files;
use metastore_disk::store::Scrub;

use super::page_cache::PageCache;
use super::{DATA_DIR, Disk};
use crate::reference::difference::same;
use crate::runner::rng::Rng;

/// What a start finds: the vote, the last entry, and the state after all entries with the hash of its records.
type Found = (Option<Vote>, Option<LogId>, WholeState, u32);

impl Disk {
    /// Tampers with several copies of this disk, which must not be damaged. Returns how many starts were refused.
    ///
    /// # Errors
    /// Describes the tampering, and what the start has found.
    pub(crate) fn check_tampering(&self, rng: &mut Rng) -> Result<u64, String> {
        // After a graceful stop the last batch of the WAL holds nothing of value. Damage to a last batch would
        // otherwise be indistinguishable from a torn write.
        let mut intact = self.copy(Rng::new(rng.next_u64(), "intact"));
        intact.open()?;
        intact.close();
        intact.files.with_cache(PageCache::write_back);
        let mut first = intact.copy(Rng::new(rng.next_u64(), "first"));
        let expected = first.find()?;
        same(
            "closed_cleanly after a graceful stop",
            &first.found().closed,
            &true,
        )?;
        let mut refused = 0;
        for _ in 0..COPIES {
            let mut copy = intact.copy(Rng::new(rng.next_u64(), "tampered"));
            let what = copy.tamper(rng);
            match copy.find() {
                Err(error)
                    if error.contains(DATA_DIR)
                        || error.contains(&*self.wal_dir().to_string_lossy()) =>
                {
                    refused += 1
                }
                Err(error) => return Err(format!("{what}, and the error names no path: {error}")),
                Ok(found) => same("found", &found, &expected)
                    .map_err(|why| format!("{what}, and the start succeeds:\n{why}"))?,
            }
        }
        let (what, words) = intact.forge(rng);
        match intact.find() {
            Err(error) if error.contains(words) => Ok(refused + 1),
            // The forged file may be one that the start does not need.
            Ok(found) if words == SNAP_DIR && found == expected => Ok(refused),
            other => Err(format!(
                "{what}, and the error is not about `{words}`: {:?}",
                other.err()
            )),
        }
    }

    fn find(&mut self) -> Result<Found, String> {
        let recovered = self.recover()?.recovered;
        let (vote, last) = (
            recovered.log.vote,
            recovered.log.entries.last().map(|it| it.log_id),
        );
        let last = last.or(recovered.log.purged);
        let state =
            raft::replay(recovered.checkpoint, recovered.log).map_err(|it| it.to_string())?;
        if let Some(error) = Scrub::all(&state.kv().view()).flatten().next() {
            return Err(error.to_string());
        }
        Ok((vote, last, state.whole(), state.kv().state_hash()))
    }

    /// Changes one file, and says how.
    fn tamper(&mut self, rng: &mut Rng) -> String {
        let (root, snap) = (Path::new(DATA_DIR), Path::new(DATA_DIR).join(SNAP_DIR));
        let children = |dir: &Path| self.files.with_cache(|it| it.children(dir));
        let wal = self.wal_dir();
        let all = [root, &snap, &snap, &wal].into_iter().flat_map(children);
        let files: Vec<(PathBuf, u64)> = all
            .filter_map(|(path, node)| Some((path, node.inode()?)))
            .collect();
        let ((path, inode), (other, other_inode)) = (
            &files[rng.index(files.len())],
            &files[rng.index(files.len())],
        );
        let length = self.contents(*inode).len().max(1);
        // Most of what a file says about itself is at its beginning.
        let at = [rng.index(length), rng.index(length.min(80))][rng.index(2)];
        let (bit, replacement) = (rng.index(8), self.contents(*other_inode));
        let what = match rng.index(20) {
            0..8 => {
                self.change(*inode, |bytes| {
                    bytes
                        .iter_mut()
                        .skip(at)
                        .take(1)
                        .for_each(|it| *it ^= 1 << bit)
                });
                format!("has bit {bit} of byte {at} flipped")
            }
            8..11 => {
                self.change(*inode, |bytes| bytes.truncate(at));
                format!("is truncated to {at} bytes")
            }
            11..14 => {
                self.lose(path);
                "is deleted".to_owned()
            }
            14 | 15 => {
                self.change(*inode, |bytes| bytes.extend(replacement.iter().take(at)));
                format!("has {at} bytes of {} appended", other.display())
            }
            16 | 17 => {
                self.change(*inode, |bytes| bytes.clone_from(&replacement));
                format!("is overwritten with {}", other.display())
            }
            18 => {
                self.member_id += 1;
                return "another member uses the directory".to_owned();
            }
            _ => {
                self.files
                    .open(&snap.join("db"), true)
                    .expect("no error is due");
                return "etcd has run in the directory".to_owned();
            }
        };
        format!("{} {what}", path.display())
    }
}

/// The number of copies for one check.
const COPIES: usize = 6;
