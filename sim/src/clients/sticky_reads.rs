//! Read-only clients that stay with a single member, whatever state it is in and across its restarts.

use std::time::Duration;

use madsim::time::sleep;

use crate::clients::client::Client;
use metastore_checkers::model::Op;

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    client.pick_member();
    let member = client.member;
    while client.is_active() {
        client.pause().await;
        client.member = member;
        if client.cluster.process(member).is_none() {
            sleep(Duration::from_millis(50)).await;
            continue;
        }
        let (key, end): (&[u8], &[u8]) = match client.rng.index(3) {
            0 => (b"k01", b""),
            1 => (b"a/", b"a0"),
            _ => (b"\0", b"\0"),
        };
        let back = i64::try_from(client.rng.between(1, 30)).unwrap_or(1);
        let past = client.rng.permille(200) && client.seen - back >= client.oldest();
        let op = Op::Read {
            key: key.to_vec(),
            end: end.to_vec(),
            revision: if past { client.seen - back } else { 0 },
            serializable: true,
        };
        client.perform(op).await;
    }
}
