//! Messages to the peer port from callers that are not members have no effect.

use std::fs;
use std::time::Duration;

use futures_util::stream;
use metastore_core::raft::PEER_PROTOCOL;
use metastore_core::state::cluster::VERSION;
use metastore_proto::metastorepb::OverviewRequest;
use metastore_proto::peer::peer_client::PeerClient;
use metastore_proto::peer::{JoinMessage, MessageBatch};
use metastore_test_support::{
    cluster::{Cluster, get, put, status},
    connection::single_threaded_runtime,
    server_process::ServerProcess,
};
use tonic::Request;
use tonic::transport::Endpoint;

/// The ids of no member and of no data directory.
const NON_MEMBER: (u64, u64) = (99, 99);

/// Sends these messages to a member from a sender with these ids, and waits until they have arrived.
async fn send(member: &ServerProcess, (from, directory): (u64, u64), messages: Vec<Vec<u8>>) {
    let endpoint = Endpoint::from_shared(member.peer_url()).expect("a URL");
    let mut peer = PeerClient::new(endpoint.connect().await.expect("a peer port"));
    let header = status(member).await.expect("a status").header;
    let (cluster_id, to) = header
        .map(|it| (it.cluster_id, it.member_id))
        .expect("a header");
    let overview = member
        .connect()
        .await
        .admin
        .overview(OverviewRequest {})
        .await;
    let members = overview.expect("an overview").into_inner().members;
    let process = members
        .iter()
        .find(|it| it.id == from)
        .map_or(0, |it| it.process_id);
    let messages = messages.into_iter().map(Into::into).collect();
    let mut request = Request::new(stream::iter([MessageBatch { messages }]));
    for (name, value) in [
        ("metastore-protocol", PEER_PROTOCOL.into()),
        ("metastore-cluster", cluster_id),
        ("metastore-from", from),
        ("metastore-directory", directory),
        ("metastore-process", process),
        ("metastore-to", to),
        ("metastore-ack-delay-ms", 10),
        ("metastore-supported-version", VERSION.into()),
    ] {
        let value = value.to_string().parse().expect("a number is plain text");
        request.metadata_mut().insert(name, value);
    }
    let receipts = peer
        .deliver(request)
        .await
        .expect("a response")
        .into_inner();
    let end = stream::StreamExt::collect::<Vec<_>>(receipts);
    // The messages have arrived, even if the stream is still open.
    let _ = tokio::time::timeout(Duration::from_secs(5), end).await;
}

/// Messages that say that the receiver was removed: as a request, and as responses to calls that may be pending.
fn removal_notices() -> Vec<Vec<u8>> {
    let responses = (0..200).map(|call| vec![call, 1, 5]);
    [vec![7, 0, 6]].into_iter().chain(responses).collect()
}

#[test]
fn removal_notices_of_non_members_are_ignored() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let member = cluster.leader().await;
        let other = crate::identity_of(&cluster.members[(member + 1) % 3]);
        let other = (other.member_id, other.directory_id());
        for member in &cluster.members {
            send(member, NON_MEMBER, removal_notices()).await;
        }
        // A caller that uses a member's id is not believed either, unless that member confirms it.
        send(&cluster.members[member], other, removal_notices()).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(cluster.members.iter_mut().all(ServerProcess::is_running));
        for member in &cluster.members {
            put(member, "k", "v").await.expect("a write");
            assert_eq!(get(member, "k", true).await, Ok(Some("v".to_owned())));
        }
    });
}

#[test]
fn messages_of_non_members_are_not_buffered() {
    let mut member = ServerProcess::metastore(&[]);
    member.start();
    single_threaded_runtime().block_on(async {
        send(&member, NON_MEMBER, removal_notices()).await;
        let before = most_memory(&member);
        for _ in 0..3 {
            send(&member, NON_MEMBER, vec![vec![0; 96 << 20]]).await;
        }
        let grown = most_memory(&member) - before;
        assert!(grown < 48 << 20, "{grown} bytes more");
        put(&member, "k", "v").await.expect("a write");
    });
}

/// The peak memory of a process, in bytes.
fn most_memory(member: &ServerProcess) -> u64 {
    let path = format!("/proc/{}/status", member.pid());
    let status = fs::read_to_string(path).expect("a running process");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kilobytes = peak.and_then(|peak| peak.trim().strip_suffix(" kB"));
    let kilobytes: u64 = kilobytes.expect("a size").trim().parse().expect("a number");
    kilobytes << 10
}

/// Release 0.3.0 speaks version 3 of the protocol, and names none in a Join call.
#[tokio::test]
async fn a_peer_of_a_release_before_0_4_is_refused_with_advice() {
    let mut member = ServerProcess::metastore(&[]);
    member.start();
    let endpoint = Endpoint::from_shared(member.peer_url()).expect("a URL");
    let mut peer = PeerClient::new(endpoint.connect().await.expect("a peer port"));
    let mut request = Request::new(stream::iter([MessageBatch::default()]));
    request
        .metadata_mut()
        .insert("metastore-protocol", 3.into());
    let delivered = peer.deliver(request).await.map(drop);
    let joined = peer.join(JoinMessage::default()).await.map(drop);
    for refusal in [delivered, joined].map(Result::unwrap_err) {
        assert!(
            refusal
                .message()
                .contains("the sender runs a release before 0.4"),
            "{refusal}"
        );
    }
}
