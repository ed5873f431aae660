//! The cluster version during upgrades and rollbacks.

use metastore_proto::metastorepb::{Quotas, RateLimit};

use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::validate::TxnLimits;
use metastore_core::member::admission::{AdmissionError, AdmissionLimits, Operation, admit};
use metastore_core::state::cluster::{TEST_VERSION, TEST_VERSION_USER, VERSION};

const OLD: Option<u32> = Some(VERSION);
const NEW: Option<u32> = Some(TEST_VERSION);
const DOWN: Option<u32> = None;

impl Cluster {
    /// Stops or restarts each member that is to run another release, and returns the cluster version that results.
    fn run_releases(&mut self, releases: [Option<u32>; 3]) -> Option<u32> {
        for (id, release) in (1..).zip(releases) {
            if self
                .members
                .get(&id)
                .map(|it| it.inspect().config().version)
                != release
            {
                self.members.remove(&id);
            }
        }
        for (id, release) in (1..).zip(releases) {
            if let Some(version) = release.filter(|_| !self.members.contains_key(&id)) {
                self.start_release(id, version);
            }
        }
        self.pass(Duration::from_secs(10));
        self.members
            .values()
            .map(|it| it.published().cluster.version)
            .max()
    }

    fn start_release(&mut self, id: u64, version: u32) {
        let others = Vec::from_iter(self.members.keys().copied());
        self.start_with(MemberConfig {
            version,
            attributes: Some(MemberAttributes {
                member_id: id,
                version,
                ..MemberAttributes::default()
            }),
            ..settings(
                id,
                3,
                u32::try_from(self.now.as_secs()).expect("a short test"),
            )
        });
        for other in others {
            self.shake_hands(id, other);
            self.shake_hands(other, id);
        }
    }
}

#[test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
fn the_version_rises_only_when_all_members_run_the_new_release_together() {
    let releases = [OLD, NEW, DOWN];
    let all = (0..27).map(|it| [it % 3, it / 3 % 3, it / 9].map(|it| releases[it]));
    let mixed = Vec::from_iter(all.filter(|it| *it != [NEW; 3]));
    for first in &mixed {
        let mut cluster = Cluster::new(0);
        cluster.run_releases([OLD; 3]);
        for second in &mixed {
            for step in [first, second] {
                assert!(cluster.run_releases(*step) <= OLD, "{first:?}, {second:?}");
            }
        }
        assert_eq!(cluster.run_releases([NEW; 3]), NEW, "{first:?}");
    }
}

#[test]
fn the_handshakes_of_strangers_do_not_hold_the_version_back() {
    let mut cluster = Cluster::new(0);
    cluster.run_releases([OLD; 3]);
    cluster.run_releases([NEW, NEW, OLD]);
    for from in 10..200 {
        let handshake = Input::Handshake {
            from,
            directory: from,
            known: Directories::new(),
            version: VERSION,
        };
        cluster.handle(1, handshake);
    }
    assert_eq!(cluster.run_releases([NEW; 3]), NEW);
}

#[test]
fn no_member_admits_a_request_of_the_next_version_until_the_upgrade_is_complete() {
    let limit = RateLimit {
        user: TEST_VERSION_USER.into(),
        calls_per_second: 1,
    };
    let command = Request::Quotas(Quotas {
        users: vec![limit],
        ..Quotas::default()
    })
    .into();
    let limits = AdmissionLimits {
        request_bytes_max: u64::MAX,
        shape: TxnLimits::default(),
    };
    let mut cluster = Cluster::new(0);
    for (releases, expected) in [
        ([OLD; 3], Some(AdmissionError::NotCapable)),
        ([NEW, NEW, OLD], Some(AdmissionError::NotCapable)),
        ([NEW, NEW, DOWN], Some(AdmissionError::NotCapable)),
        ([NEW; 3], None),
    ] {
        cluster.run_releases(releases);
        for member in cluster.members.values() {
            let admitted = admit(Operation::Command(&command), member.published(), &limits);
            assert_eq!(admitted.err(), expected, "{releases:?}");
        }
    }
}
