//! Clients that run several watchers on one stream, and start them at revisions where watches have had bugs: at the
//! compact revision, just below it, in the future, in the past, or where a stream on another member left off.
//!
//! They also request progress, cancel watchers, reuse watch ids, and switch to other members. Some send several
//! requests at once, and some read so slowly that their stream's buffer fills up.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_proto::etcdserverpb::WatchCreateRequest;
use metastore_proto::etcdserverpb::watch_create_request::FilterType;

use super::watch_client::{ReadResult, WatchClient};
use crate::clients::client::Client;
use crate::cluster::{Process, bump};
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use metastore_checkers::watches::{RequestedWatch, Stream};

/// Runs until quiescence.
pub(crate) async fn run(mut client: Client) {
    let mut ended = Vec::new();
    while !client.cluster.quiescent.get() {
        client.pick_member();
        let Some(process) = client.cluster.process(client.member) else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        client.cluster.wait_while_paused(&process).await;
        let mut open = OpenStream {
            watch: WatchClient::open(&client, &process),
            process,
            requested: Vec::new(),
            progress_asked: Vec::new(),
        };
        let to_the_end = open.listen(&mut client, std::mem::take(&mut ended)).await;
        let behind = open.progress_requests_while_behind();
        let some = &client.cluster.sometimes;
        some.saw_times(Situation::ProgressWhileBehind, behind);
        let stream = Stream {
            client: client.number,
            member: client.member,
            requested: open.requested,
            responses: open.watch.responses,
            notes: open.watch.notes,
            to_the_end,
        };
        ended = stream.resume_requests();
        client.cluster.streams.borrow_mut().push(stream);
    }
}

/// A stream to one process.
struct OpenStream {
    process: Rc<Process>,
    watch: WatchClient,
    /// The requested watchers, in order.
    requested: Vec<RequestedWatch>,
    /// For each progress request: how many responses there were, and the member's revision then.
    progress_asked: Vec<(usize, i64)>,
}

impl OpenStream {
    /// Resumes earlier watchers, starts others, and reads for a while. Returns whether it read until quiescence from a
    /// member that still belongs to the cluster.
    async fn listen(&mut self, client: &mut Client, ended: Vec<WatchCreateRequest>) -> bool {
        for create in ended {
            self.create(client, create);
        }
        for _ in 0..client.rng.between(1, 3) {
            let create = self.random_request(client);
            self.create(client, create);
        }
        let mut to_the_end = false;
        let enough = now() + Duration::from_millis(client.rng.between(200, 8000));
        let slow = client.rng.permille(client.cluster.world.slow_permille);
        while !client.cluster.faults_enabled.get() || now() < enough {
            match self.watch.read().await {
                ReadResult::Ended => return false,
                ReadResult::Silent if client.cluster.quiescent.get() => {
                    to_the_end = client.cluster.is_member(self.process.id);
                    self.watch.request_final_progress().await;
                    break;
                }
                ReadResult::Received | ReadResult::Silent => {}
            }
            client.cluster.wait_while_paused(&self.process).await;
            let requests = if client.rng.permille(30) { 20 } else { 1 };
            for _ in 0..requests {
                self.disturb(client);
            }
            if slow && client.cluster.faults_enabled.get() {
                let most = if client.rng.permille(50) { 3000 } else { 100 };
                sleep(Duration::from_millis(client.rng.between(1, most))).await;
            }
        }
        self.watch.close();
        to_the_end
    }

    /// Sometimes requests progress, cancels a watcher, or creates one more.
    fn disturb(&mut self, client: &mut Client) {
        if !self.process.alive.get() {
            return;
        }
        match client.rng.between(0, 99) {
            0..=9 => {
                let revision = self.process.published.borrow().view.revision();
                let heard = self.watch.responses.len();
                self.progress_asked.push((heard, revision));
                self.watch.request_progress();
            }
            10..=14 if client.cluster.faults_enabled.get() => {
                let created = self.watch.responses.iter().filter(|it| it.created);
                let ids: Vec<i64> = created.map(|created| created.watch_id).collect();
                if !ids.is_empty() {
                    let id = ids[client.rng.index(ids.len())];
                    self.watch.cancel(id);
                }
            }
            15..=19 if self.requested.len() < WATCHERS_MAX => {
                let create = self.random_request(client);
                self.create(client, create);
            }
            _ => {}
        }
    }

    /// How often progress was requested while events up to the member's revision had not arrived yet.
    fn progress_requests_while_behind(&self) -> u64 {
        let behind = self.progress_asked.iter().filter(|(heard, revision)| {
            let later = self.watch.responses.iter().skip(*heard);
            let mut events = later.flat_map(|response| &response.events);
            events.any(|event| {
                event
                    .kv
                    .as_ref()
                    .is_some_and(|kv| kv.mod_revision <= *revision)
            })
        });
        behind.count() as u64
    }

    fn create(&mut self, client: &Client, create: WatchCreateRequest) {
        let compact_revision = self.process.published.borrow().view.compact_revision();
        let revision = self.process.published.borrow().view.revision();
        let start = create.start_revision;
        if start > revision {
            bump(&client.cluster.counts.future_watches);
        }
        client.cluster.trace.detail(format_args!(
            "client {} watches on m{} from revision {start}, which is at {revision} and compacted at {compact_revision}",
            client.number, self.process.id
        ));
        let revision_at_creation = self.watch.create(&create);
        self.requested.push(RequestedWatch {
            create,
            revision_at_creation,
            compact_revision,
        });
    }

    /// A watcher with a start revision that is prone to bugs, and with random options.
    fn random_request(&self, client: &mut Client) -> WatchCreateRequest {
        let (revision, compact_revision) = {
            let published = self.process.published.borrow();
            (published.view.revision(), published.view.compact_revision())
        };
        // Earlier revisions were checked and forgotten after an earlier round.
        let oldest = match client.oldest() {
            1 => 1,
            base => base + 1,
        };
        let rng = &mut client.rng;
        let near = i64::try_from(rng.between(1, 20)).unwrap_or(1);
        let start_revision = match rng.index(6) {
            0 => compact_revision.max(1),
            1 => (compact_revision - 1).max(1),
            2 => revision + near,
            3 => (revision - near).max(1),
            4 => (compact_revision + 1).max(1),
            _ => 0,
        };
        let start_revision = match start_revision {
            0 => 0,
            start => start.max(oldest),
        };
        let (key, range_end): (&[u8], &[u8]) = match rng.index(5) {
            0 => (b"k01", b""),
            1 => (b"a/", b"a0"),
            2 => (b"b/", b"k03"),
            3 => (b"", b""),
            _ => (b"\0", b"\0"),
        };
        let filters = match rng.index(4) {
            0 => vec![FilterType::Noput.into()],
            1 => vec![FilterType::Nodelete.into()],
            _ => Vec::new(),
        };
        WatchCreateRequest {
            key: key.to_vec(),
            range_end: range_end.to_vec(),
            start_revision,
            progress_notify: rng.permille(500),
            filters,
            prev_kv: rng.permille(500),
            fragment: rng.permille(500),
            // A chosen id may be in use already.
            watch_id: if rng.permille(200) { 3 } else { 0 },
        }
    }
}

/// The most watchers of one stream.
const WATCHERS_MAX: usize = 12;
