//! The lease table: all leases with their TTLs and attached keys.
//!
//! A checkpoint stores the leases without their keys. The decoder reattaches the keys as it reads their records.

use im::OrdMap;

use crate::api::error::LeaseError;
use crate::api::key::{Key, Keys};
use crate::api::lease::{LeaseExpiry, LeaseTerms, RemainingTime, TTL_SECONDS_MAX};

/// All leases, by id. Cloning is O(1) and shares everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leases {
    by_id: OrdMap<i64, Lease>,
    /// How many leases each owner has. Never 0.
    counts: OrdMap<u32, u64>,
}

/// A lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// Index of the entry that granted it.
    pub granted_index: u64,
    /// The granted TTL. 0 only while a snapshot is being restored and only the keys of the lease are known.
    pub ttl_seconds: i64,
    /// The last recorded remaining time. 0 means the full TTL.
    pub remaining_seconds: i64,
    /// The owner whose lease budget this lease counts against. See [`crate::auth::AuthStore::lease_owner`].
    pub owner: Option<u32>,
    /// The attached keys.
    pub keys: Keys,
}

impl Leases {
    /// The lease with this id.
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    /// Whether a lease with this id exists.
    pub fn contains(&self, id: i64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Number of leases.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// All leases, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease))
    }

    /// All leases without their keys, ordered by id.
    pub(crate) fn terms(&self) -> impl Iterator<Item = LeaseTerms> + '_ {
        self.iter().map(|(id, lease)| LeaseTerms {
            id,
            granted_index: lease.granted_index,
            ttl_seconds: lease.ttl_seconds,
            remaining_seconds: lease.remaining_seconds,
            owner: lease.owner,
        })
    }

    /// Number of leases of an owner.
    pub(crate) fn count_of(&self, owner: u32) -> u64 {
        self.counts.get(&owner).copied().unwrap_or(0)
    }

    /// Sets the owner of a lease that was just granted.
    pub(crate) fn set_owner(&mut self, id: i64, owner: u32) {
        let lease = self.by_id.get_mut(&id).expect("the lease was just granted");
        lease.owner = Some(owner);
        *self.counts.entry(owner).or_default() += 1;
    }

    /// Grants a lease. Returns its actual TTL in seconds.
    pub fn grant(&mut self, index: u64, id: i64, ttl_seconds: i64) -> Result<i64, LeaseError> {
        if id == 0 {
            return Err(LeaseError::NotFound);
        }
        if ttl_seconds > TTL_SECONDS_MAX {
            return Err(LeaseError::TtlTooLarge);
        }
        if self.contains(id) {
            return Err(LeaseError::Exists);
        }
        let ttl_seconds = ttl_seconds.max(1);
        let lease = Lease {
            granted_index: index,
            ttl_seconds,
            ..Lease::default()
        };
        self.by_id.insert(id, lease);
        Ok(ttl_seconds)
    }

    /// Removes a lease and returns it. The caller must then delete its keys.
    pub fn remove(&mut self, id: i64) -> Result<Lease, LeaseError> {
        // Removing a missing key would copy the path to it.
        if !self.contains(id) {
            return Err(LeaseError::NotFound);
        }
        let lease = self.by_id.remove(&id).ok_or(LeaseError::NotFound)?;
        if let Some(owner) = lease.owner {
            match self.count_of(owner) {
                1 => self.counts.remove(&owner),
                count => self.counts.insert(owner, count - 1),
            };
        }
        Ok(lease)
    }

    /// Whether the lease still exists and was not replaced by one with the same id.
    pub fn is_current(&self, expiry: &LeaseExpiry) -> bool {
        self.get(expiry.id)
            .is_some_and(|lease| lease.granted_index == expiry.granted_index)
    }

    /// Records the remaining time of leases. Missing leases are ignored.
    pub fn record_remaining(&mut self, times: &[RemainingTime]) {
        for time in times {
            let Some(lease) = self.get(time.id) else {
                continue;
            };
            let seconds = time.seconds.clamp(0, lease.ttl_seconds);
            if lease.granted_index == time.granted_index
                && lease.remaining_seconds != seconds
                && let Some(lease) = self.by_id.get_mut(&time.id)
            {
                lease.remaining_seconds = seconds;
            }
        }
    }

    /// Moves a key from lease `from` to lease `to`. An id of 0 means no lease.
    pub(crate) fn move_key(&mut self, key: &[u8], from: i64, to: i64) {
        if from == to {
            return;
        }
        // If the old lease is missing, it is being revoked, and all its keys are being deleted.
        if self.get(from).is_some_and(|lease| lease.keys.contains(key))
            && let Some(lease) = self.by_id.get_mut(&from)
        {
            lease.keys.0.remove(key);
        }
        if to != 0 {
            assert!(self.contains(to), "the lease of a put must exist: {to:x}");
            self.attach(to, key);
        }
    }

    /// Attaches a key of a restored record. The TTL of the lease is added later.
    pub(crate) fn attach_restored(&mut self, id: i64, key: &[u8]) {
        if !self.contains(id) {
            self.by_id.insert(id, Lease::default());
        }
        self.attach(id, key);
    }

    /// Like [`Leases::move_key`] while a state is restored, when a lease exists only as long as it has keys.
    pub(crate) fn move_restored(&mut self, key: &[u8], from: i64, to: i64) {
        self.move_key(key, from, 0);
        if self.get(from).is_some_and(|lease| lease.keys.is_empty()) {
            self.by_id.remove(&from);
        }
        if to != 0 {
            self.attach_restored(to, key);
        }
    }

    /// Adds the TTLs to the leases of a restored state.
    ///
    /// # Errors
    /// A description, if `all` and the attached keys do not match.
    pub(crate) fn restore_terms(&mut self, all: &[LeaseTerms]) -> Result<(), &'static str> {
        for terms in all {
            if terms.id == 0 || terms.ttl_seconds <= 0 {
                return Err("a lease has an invalid id or TTL");
            }
            let lease = self.get(terms.id).cloned().unwrap_or_default();
            if lease.ttl_seconds != 0 {
                return Err("a lease is listed twice");
            }
            let lease = Lease {
                granted_index: terms.granted_index,
                ttl_seconds: terms.ttl_seconds,
                remaining_seconds: terms.remaining_seconds,
                ..lease
            };
            self.by_id.insert(terms.id, lease);
            if let Some(owner) = terms.owner {
                self.set_owner(terms.id, owner);
            }
        }
        // Every lease in `all` has a TTL now. Any other lease has only keys.
        if self.len() != all.len() {
            return Err("a key is attached to a lease that is not listed");
        }
        Ok(())
    }

    fn attach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.by_id.get_mut(&id)
            && !lease.keys.contains(key)
        {
            lease.keys.0.insert(Key::from(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(leases: &Leases, id: i64) -> Vec<&[u8]> {
        let lease = leases.get(id).expect("a granted lease");
        lease.keys.iter().collect()
    }

    #[test]
    fn an_id_can_be_granted_again_after_its_lease_was_revoked() {
        let mut leases = Leases::default();
        assert_eq!(leases.grant(5, -7, 60), Ok(60));
        assert_eq!(leases.grant(6, -7, 60), Err(LeaseError::Exists));
        assert_eq!(leases.grant(6, 0, 60), Err(LeaseError::NotFound));
        assert_eq!(
            leases.grant(6, 8, TTL_SECONDS_MAX + 1),
            Err(LeaseError::TtlTooLarge)
        );
        assert_eq!(leases.grant(6, 8, TTL_SECONDS_MAX), Ok(TTL_SECONDS_MAX));
        assert!(leases.remove(-7).is_ok());
        assert_eq!(leases.remove(-7), Err(LeaseError::NotFound));
        assert_eq!(leases.grant(9, -7, -3), Ok(1));
        let old = LeaseExpiry {
            id: -7,
            granted_index: 5,
        };
        assert!(!leases.is_current(&old), "the id has a new lease");
    }

    #[test]
    fn a_key_is_attached_to_the_lease_of_its_newest_record() {
        let mut leases = Leases::default();
        for id in [1, 2] {
            leases.grant(1, id, 60).expect("a new id");
        }
        for key in [&b"b"[..], b"a", b"\xff"] {
            leases.move_key(key, 0, 1);
        }
        assert_eq!(keys(&leases, 1), [&b"a"[..], b"b", b"\xff"]);
        leases.move_key(b"a", 1, 2);
        leases.move_key(b"b", 1, 0);
        assert_eq!(keys(&leases, 1), [b"\xff"]);
        assert_eq!(keys(&leases, 2), [b"a"]);
    }

    #[test]
    fn remaining_time_is_recorded_only_for_the_same_grant() {
        let mut leases = Leases::default();
        leases.grant(3, 1, 60).expect("a new id");
        let time = |granted_index, seconds| RemainingTime {
            id: 1,
            granted_index,
            seconds,
        };
        let left = |leases: &Leases| leases.get(1).map(|lease| lease.remaining_seconds);
        leases.record_remaining(&[time(3, 40), time(2, 10)]);
        assert_eq!(left(&leases), Some(40));
        leases.record_remaining(&[time(3, 0)]);
        assert_eq!(left(&leases), Some(0));
        leases.record_remaining(&[time(3, 1000)]);
        assert_eq!(left(&leases), Some(60), "never more than granted");
    }

    #[test]
    fn restored_leases_must_match_the_keys() {
        let mut leases = Leases::default();
        leases.grant(3, 1, 60).expect("a new id");
        leases.grant(4, 2, 60).expect("a new id");
        leases.move_key(b"a", 0, 1);
        let terms: Vec<LeaseTerms> = leases.terms().collect();
        let restored = |listed: &[LeaseTerms]| {
            let mut copy = Leases::default();
            copy.attach_restored(1, b"a");
            copy.restore_terms(listed).map(|()| copy)
        };
        assert_eq!(restored(&terms), Ok(leases));
        let missing = restored(&terms[1..]).expect_err("a key without its lease");
        assert_eq!(missing, "a key is attached to a lease that is not listed");
        let twice = [&terms[..], &terms[..1]].concat();
        assert!(restored(&twice).is_err());
    }
}
