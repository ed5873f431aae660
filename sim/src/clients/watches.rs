//! Clients that watch a range of keys. They resume on a random member after a while, or when their member's process
//! exits.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

use super::watch_client::{ReadResult, WatchClient};
use crate::clients::client::Client;
use crate::cluster::Process;
use crate::runner::coverage;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use metastore_checkers::watches::{WatchSession, resume_at};

/// Runs until quiescence.
pub(crate) async fn run(mut client: Client) {
    let mut create = interval(&mut client);
    if create.start_revision > 0 && client.oldest() > 1 {
        create.start_revision = client.oldest() + 1;
    }
    while !client.cluster.quiescent.get() {
        client.pick_member();
        let Some(process) = client.cluster.process(client.member) else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        let newest = Arc::clone(&process.published.borrow());
        coverage::watches(&client.cluster, client.number, &process, &newest);
        let began_at = newest.view.revision();
        let session = follow(&mut client, &process, &create).await;
        let at = |it: &WatchResponse| {
            it.events
                .last()
                .and_then(|event| event.kv.as_ref())
                .map_or(0, |kv| kv.mod_revision)
        };
        let last = session.responses.iter().map(at).max();
        let ended = session.responses.last();
        let compacted = ended.map_or(0, |last| last.compact_revision);
        coverage::hears(
            &client.cluster,
            &create,
            began_at,
            (last.unwrap_or(0), compacted),
        );
        create.start_revision = resume_at(&create, &session.responses);
        let within = last.is_some_and(|last| create.start_revision <= last);
        let some = &client.cluster.sometimes;
        some.saw_if(within && compacted == 0, Situation::ResumedWithin);
        client.cluster.watch_sessions.borrow_mut().push(session);
    }
}

/// Watches on one member, until its process ends, a random time is over, or the cluster is quiescent.
async fn follow(
    client: &mut Client,
    process: &Rc<Process>,
    create: &WatchCreateRequest,
) -> WatchSession {
    let cluster = Rc::clone(&client.cluster);
    let (number, id) = (client.number, process.id);
    cluster.wait_while_paused(process).await;
    let mut watch = WatchClient::open(client, process);
    let shown = watch.create(create);
    cluster.trace.detail(format_args!(
        "client {number} watches on m{id} from revision {}",
        create.start_revision
    ));
    let to_the_end = listen(client, &mut watch, process).await;
    WatchSession {
        client: number,
        member: id,
        create: create.clone(),
        revision_at_creation: Some(shown),
        responses: watch.responses,
        notes: watch.notes,
        to_the_end,
    }
}

/// Returns whether it read until quiescence from a member that still belongs to the cluster.
async fn listen(client: &mut Client, watch: &mut WatchClient, process: &Process) -> bool {
    let cluster = Rc::clone(&client.cluster);
    let mut to_the_end = false;
    let enough = now() + Duration::from_millis(client.rng.between(100, 10_000));
    let slow = client.rng.permille(cluster.world.slow_permille);
    loop {
        match watch.read().await {
            ReadResult::Ended => return false,
            ReadResult::Received if watch.responses.last().is_some_and(|last| last.canceled) => {
                break;
            }
            ReadResult::Received => {}
            ReadResult::Silent if cluster.quiescent.get() => {
                // A member may have been removed without having been told.
                to_the_end = cluster.is_member(process.id);
                watch.request_final_progress().await;
                break;
            }
            ReadResult::Silent => {}
        }
        if cluster.faults_enabled.get() && now() > enough {
            break;
        }
        if slow && cluster.faults_enabled.get() {
            sleep(Duration::from_millis(client.rng.between(1, 300))).await;
        }
        cluster.wait_while_paused(process).await;
        if watch.is_alive() && client.rng.permille(20) {
            watch.request_progress();
        }
    }
    watch.close();
    to_the_end
}

fn interval(client: &mut Client) -> WatchCreateRequest {
    let rng = &mut client.rng;
    let (key, range_end): (&[u8], &[u8]) = match rng.index(4) {
        0 => (b"k01", b""),
        1 => (b"a/", b"a0"),
        2 => (b"h/", b"k04"),
        _ => (b"\0", b"\0"),
    };
    WatchCreateRequest {
        key: key.to_vec(),
        range_end: range_end.to_vec(),
        start_revision: i64::from(rng.permille(500)),
        progress_notify: rng.permille(500),
        prev_kv: rng.permille(300),
        fragment: rng.permille(300),
        ..WatchCreateRequest::default()
    }
}
