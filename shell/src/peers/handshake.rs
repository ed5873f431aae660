//! The handshake of a peer connection. The sender sends its member id, the id of its data directory and the id of the
//! intended receiver, and the receiver checks them.

use std::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};
use metastore_core::peers::sender::Impostor;
use metastore_core::raft::PEER_PROTOCOL;
use metastore_core::storage::directories::Directories;
use tonic::Status;

/// The handshake, as sent in the request headers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Handshake {
    pub(super) cluster_id: u64,
    pub(super) from: u64,
    pub(super) to: u64,
    /// The URLs at which the sender can be reached.
    pub(super) peer_urls: Vec<String>,
    /// The id of the sender's process.
    pub(super) process: u64,
    /// The id of the sender's data directory.
    pub(super) directory: u64,
    /// The data directory ids that the sender has recorded for the other members.
    pub(super) known: Directories,
    /// How long the receiver may delay an acknowledgement, in milliseconds.
    pub(super) ack_delay_ms: u64,
    /// The highest cluster version that the sender supports.
    pub(super) version: u32,
}

/// Why a receiver rejects a sender. Each message says what to change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HandshakeError {
    /// A header is missing, so the sender is not a member.
    NotAMember,
    /// The sender speaks another version of the protocol.
    Version { ours: u32, theirs: u32 },
    /// The sender's release is older than 0.4.
    OldRelease,
    /// The sender belongs to another cluster.
    Cluster { ours: u64, theirs: u64 },
    /// The sender wants to reach a different member.
    Receiver { ours: u64, theirs: u64 },
    /// The sender has the id of the receiver.
    SameId { ours: u64 },
    /// The sender's data directory is not the one that was recorded for it.
    Directory {
        member: u64,
        directory: u64,
        known: u64,
    },
    /// The sender is not the process at the address of the member that it claims to be.
    Impostor { member: u64, error: Impostor },
}

const PROTOCOL: HeaderName = HeaderName::from_static("metastore-protocol");
const CLUSTER: HeaderName = HeaderName::from_static("metastore-cluster");
const FROM: HeaderName = HeaderName::from_static("metastore-from");
const TO: HeaderName = HeaderName::from_static("metastore-to");
const PEER_URLS: HeaderName = HeaderName::from_static("metastore-peer-urls");
/// The response to a handshake has this header too, even if it is a refusal.
const PROCESS: HeaderName = HeaderName::from_static("metastore-process");
const DIRECTORY: HeaderName = HeaderName::from_static("metastore-directory");
/// Pairs of a member id and a directory id, such as `2=20,3=30`.
const KNOWN: HeaderName = HeaderName::from_static("metastore-known-directories");
const ACK_DELAY: HeaderName = HeaderName::from_static("metastore-ack-delay-ms");
const VERSION: HeaderName = HeaderName::from_static("metastore-supported-version");

/// The protocol of release 0.4. No later release works with an earlier one.
const FIRST_PROTOCOL: u32 = 4;

/// The most pairs that are written and read. No real cluster has so many members.
const KNOWN_MAX: usize = 64;

impl Handshake {
    pub(super) fn write(&self, headers: &mut HeaderMap) {
        headers.insert(PROTOCOL, HeaderValue::from(PEER_PROTOCOL));
        headers.insert(CLUSTER, HeaderValue::from(self.cluster_id));
        headers.insert(FROM, HeaderValue::from(self.from));
        headers.insert(TO, HeaderValue::from(self.to));
        write_process(headers, self.process);
        headers.insert(DIRECTORY, HeaderValue::from(self.directory));
        headers.insert(ACK_DELAY, HeaderValue::from(self.ack_delay_ms));
        headers.insert(VERSION, HeaderValue::from(self.version));
        let known = self.known.iter().take(KNOWN_MAX);
        let known: Vec<String> = known.map(|(member, id)| format!("{member}={id}")).collect();
        let known = HeaderValue::from_str(&known.join(",")).expect("digits and separators");
        headers.insert(KNOWN, known);
        // URLs are plain text. If one is not, nobody could connect to it anyway.
        if let Ok(urls) = HeaderValue::from_str(&self.peer_urls.join(",")) {
            headers.insert(PEER_URLS, urls);
        }
    }

    /// Reads the headers of a sender that speaks this version of the protocol.
    pub(super) fn read(headers: &HeaderMap) -> Result<Self, HandshakeError> {
        check_protocol(u32::try_from(number(headers, &PROTOCOL)?).unwrap_or(u32::MAX))?;
        let known = list(headers, &KNOWN).take(KNOWN_MAX).map(|pair| {
            let (member, id) = pair.split_once('=')?;
            Some((member.parse().ok()?, id.parse().ok().filter(|id| *id != 0)?))
        });
        Ok(Self {
            cluster_id: number(headers, &CLUSTER)?,
            ack_delay_ms: number(headers, &ACK_DELAY)?,
            from: number(headers, &FROM)?,
            to: number(headers, &TO)?,
            peer_urls: list(headers, &PEER_URLS).map(str::to_owned).collect(),
            process: number(headers, &PROCESS)?,
            version: u32::try_from(number(headers, &VERSION)?).unwrap_or(u32::MAX),
            directory: Some(number(headers, &DIRECTORY)?)
                .filter(|id| *id != 0)
                .ok_or(HandshakeError::NotAMember)?,
            known: known
                .collect::<Option<_>>()
                .ok_or(HandshakeError::NotAMember)?,
        })
    }

    /// Checks that the handshake is addressed to the member with these ids.
    pub(super) fn check(&self, cluster_id: u64, member_id: u64) -> Result<(), HandshakeError> {
        if self.cluster_id != cluster_id {
            return Err(HandshakeError::Cluster {
                ours: cluster_id,
                theirs: self.cluster_id,
            });
        }
        if self.to != member_id {
            return Err(HandshakeError::Receiver {
                ours: member_id,
                theirs: self.to,
            });
        }
        if self.from == member_id {
            return Err(HandshakeError::SameId { ours: member_id });
        }
        Ok(())
    }
}

/// Checks that a sender speaks this release's version of the protocol.
pub(super) fn check_protocol(theirs: u32) -> Result<(), HandshakeError> {
    match theirs {
        PEER_PROTOCOL => Ok(()),
        ..FIRST_PROTOCOL => Err(HandshakeError::OldRelease),
        _ => Err(HandshakeError::Version {
            ours: PEER_PROTOCOL,
            theirs,
        }),
    }
}

pub(super) fn write_process(headers: &mut HeaderMap, process: u64) {
    headers.insert(PROCESS, HeaderValue::from(process));
}

/// The id of the process that has sent these headers, or 0.
pub(super) fn read_process(headers: &HeaderMap) -> u64 {
    number(headers, &PROCESS).unwrap_or(0)
}

fn number(headers: &HeaderMap, name: &HeaderName) -> Result<u64, HandshakeError> {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    let number = value.and_then(|value| value.parse().ok());
    number.ok_or(HandshakeError::NotAMember)
}

/// The items of a header that is a list with commas. A missing header is an empty list.
fn list<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> + use<'a> {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    let items = value.unwrap_or_default().split(',');
    items.filter(|item| !item.is_empty())
}

impl From<HandshakeError> for Status {
    fn from(error: HandshakeError) -> Self {
        Status::failed_precondition(error.to_string())
    }
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotAMember => f.write_str(
                "this is a URL for members of the cluster; clients connect to a client URL",
            ),
            Self::Version { ours, theirs } => write!(
                f,
                "peer protocol mismatch: the receiver speaks version {ours}, the sender version {theirs}; run \
                 releases with the same protocol version"
            ),
            Self::Cluster { ours, theirs } => write!(
                f,
                "cluster ID mismatch: the receiver belongs to cluster {ours:x}, the sender to cluster {theirs:x}; \
                 correct --initial-cluster or --initial-cluster-token of whichever is wrong and remove its data \
                 directory, or remove the other cluster's peer URL. A restore makes a new cluster: restore all \
                 members from the same snapshot with the same flags, or add this member again with an empty data \
                 directory"
            ),
            Self::Receiver { ours, theirs } => write!(
                f,
                "member ID mismatch: the receiver is member {ours:x}, the messages are for member {theirs:x}; if a \
                 member was just replaced at this URL, the error stops once all members know of the change. Otherwise \
                 correct the peer URLs with `etcdctl member update`"
            ),
            Self::SameId { ours } => write!(
                f,
                "two processes say that they are member {ours:x}: a data directory was copied, or two peer URLs lead to \
                 the same place; stop one of them"
            ),
            Self::Directory {
                member,
                directory,
                known,
            } => write!(
                f,
                "data directory mismatch: member {member:x} had the data directory {known:x} and now has \
                 {directory:x}, so it has lost its votes and the writes that it acknowledged; start it on its old \
                 data directory, or remove it and add it again with an empty data directory: `member remove \
                 {member:x}`, then `member add`"
            ),
            Self::OldRelease => f.write_str(
                "the sender runs a release before 0.4, which cannot be in a cluster with the receiver; save a snapshot with the \
                 old release, and restore all members from it with the new one",
            ),
            Self::Impostor {
                member,
                error: Impostor::AddressIsTaken,
            } => write!(
                f,
                "two processes say that they are member {member:x}, and the other one answers at its peer URL; if this \
                 persists, a data directory was copied, so stop the copy"
            ),
            Self::Impostor {
                member,
                error: Impostor::OtherUrls,
            } => write!(
                f,
                "the sender says that it is member {member:x}, but it neither advertises nor answers at that member's peer \
                 URLs; if it runs on a copy of a data directory, stop it, or make it a cluster of its own with `metastore \
                 force-new-cluster`. If the member has moved, run `etcdctl member update {member:x}`. If there is no quorum for \
                 that, first restart the moved members with their old --initial-advertise-peer-urls. With peer TLS, their \
                 certificates must then name both the old and the new address"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handshake() -> Handshake {
        Handshake {
            cluster_id: 1,
            from: 2,
            to: 3,
            peer_urls: vec!["http://a:1".into(), "http://b:2".into()],
            process: 7,
            directory: 20,
            ack_delay_ms: 30,
            version: 40,
            known: Directories::from([(3, 30), (4, u64::MAX)]),
        }
    }

    #[test]
    fn written_headers_are_read_back() {
        let mut headers = HeaderMap::new();
        handshake().write(&mut headers);
        assert_eq!(Handshake::read(&headers), Ok(handshake()));
    }

    #[test]
    fn a_malformed_list_and_a_release_before_0_4_are_rejected() {
        let mut headers = HeaderMap::new();
        handshake().write(&mut headers);
        for malformed in ["3", "3=", "3=0", "x=30"] {
            headers.insert(KNOWN, HeaderValue::from_static(malformed));
            assert_eq!(Handshake::read(&headers), Err(HandshakeError::NotAMember));
        }
        headers.insert(PROTOCOL, HeaderValue::from(3));
        assert_eq!(Handshake::read(&headers), Err(HandshakeError::OldRelease));
    }

    #[test]
    fn each_mismatch_has_an_error_of_its_own() {
        let mut headers = HeaderMap::new();
        assert_eq!(Handshake::read(&headers), Err(HandshakeError::NotAMember));
        handshake().write(&mut headers);
        headers.insert(PROTOCOL, HeaderValue::from(77));
        let error = Handshake::read(&headers).expect_err("another version");
        assert!(error.to_string().contains("version 77"), "{error}");
        let check = |cluster, member| handshake().check(cluster, member);
        assert_eq!(check(1, 3), Ok(()));
        let (ours, theirs) = (9, 1);
        assert_eq!(check(9, 3), Err(HandshakeError::Cluster { ours, theirs }));
        let theirs = 3;
        assert_eq!(check(1, 9), Err(HandshakeError::Receiver { ours, theirs }));
        let same_id = Handshake {
            from: 3,
            ..handshake()
        };
        assert_eq!(same_id.check(1, 3), Err(HandshakeError::SameId { ours: 3 }));
    }
}
