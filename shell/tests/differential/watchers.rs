//! The watch streams of both servers, with the same requests on both.

use std::{collections::BTreeMap, time::Duration};

use metastore_proto::{
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use metastore_test_support::{
    connection::Connection,
    operation::{Operation, Response},
    watch_stream::{WatchStream, create},
};
use tokio::time::Instant;

use super::{
    comparison::Difference,
    transcript::{
        Creation, Transcript, Watcher, is_delete, kept_by_a_compaction_at, key_and_revision,
    },
    watch_comparison::watch_difference,
    watch_generator::{STREAMS, WatchStep},
};

pub(crate) struct Watchers {
    streams: [Option<[Side; 2]>; STREAMS],
    /// Watches all keys of the reference, to know which events each watcher must get.
    witness: WatchStream,
    /// All events from the compact revision on.
    history: Vec<Event>,
    newest: i64,
    compacted: i64,
    /// A watcher started at an old revision and may still be unsynced, even if there were no events for it.
    some_may_be_unsynced: bool,
    /// The number of each kind of result.
    pub(crate) reached: BTreeMap<String, u64>,
}

/// One stream of one server.
struct Side {
    name: &'static str,
    stream: WatchStream,
    transcript: Transcript,
}

/// The streams of subject and reference, always in this order.
pub(crate) type Both<'a> = [&'a mut Connection; 2];

impl Watchers {
    /// Must be called before the first write.
    pub(crate) async fn start(reference: &mut Connection) -> Self {
        let everything = WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision: 2,
            ..WatchCreateRequest::default()
        };
        let witness = WatchStream::open(reference, create(everything)).await;
        Self {
            streams: [const { None }; STREAMS],
            witness: witness.expect("etcd can be watched"),
            history: Vec::new(),
            newest: 1,
            compacted: -1,
            some_may_be_unsynced: false,
            reached: BTreeMap::new(),
        }
    }

    /// Learns from a response of the reference.
    pub(crate) fn observe(&mut self, operation: &Operation, response: &Response) {
        self.newest = self.newest.max(response.revision().unwrap_or(0));
        if let (Operation::Compact(request), Response::Compact(_)) = (operation, response) {
            self.compacted = request.revision;
            let gone = |event: &Event| key_and_revision(event).1 < self.compacted;
            let kept = self.history.partition_point(gone);
            self.history.drain(..kept);
        }
    }

    /// Waits for all events before a compaction. Events that are still pending may lose their previous record, or be
    /// lost, on only one server.
    pub(crate) async fn prepare_for(
        &mut self,
        operation: &Operation,
        mut servers: Both<'_>,
    ) -> Result<(), Difference> {
        if let Operation::Compact(request) = operation
            && request.revision > self.compacted
            && request.revision <= self.newest
            && self.streams.iter().any(Option::is_some)
        {
            self.sync_all_watchers(&mut servers).await?;
            self.settle().await?;
        }
        Ok(())
    }

    pub(crate) async fn take(
        &mut self,
        step: &WatchStep,
        servers: Both<'_>,
    ) -> Result<(), Difference> {
        match step {
            WatchStep::Say {
                stream,
                request,
                abruptly,
            } => self.send(*stream, request, *abruptly, servers).await,
            WatchStep::HalfClose { stream } => {
                for side in self.streams[*stream].iter_mut().flatten() {
                    side.stream.half_close();
                }
                Ok(())
            }
            WatchStep::Close { stream } => {
                self.settle().await?;
                self.streams[*stream] = None;
                Ok(())
            }
        }
    }

    async fn send(
        &mut self,
        index: usize,
        request: &WatchRequest,
        abruptly: bool,
        servers: Both<'_>,
    ) -> Result<(), Difference> {
        if matches!(request.request_union, Some(RequestUnion::CancelRequest(_))) && !abruptly {
            self.settle().await?;
        }
        let newest = self.newest;
        self.hear_witness().await?;
        if self.streams[index].is_none() {
            self.streams[index] = Some(self.open(servers).await?);
        }
        let creation = self.creation_of(request);
        if let Some(creation) = &creation {
            self.some_may_be_unsynced |= creation.start() <= newest;
        }
        let fence = self.fence();
        for side in self.streams[index].iter_mut().flatten() {
            if side.stream.is_half_closed() {
                continue;
            }
            side.send(request, creation.as_ref(), abruptly);
            if creation.is_none() {
                side.send(&create(fence.request.clone()), Some(&fence), false);
            }
            side.read_responses(newest).await?;
        }
        Ok(())
    }

    fn creation_of(&self, request: &WatchRequest) -> Option<Creation> {
        let Some(RequestUnion::CreateRequest(request)) = &request.request_union else {
            return None;
        };
        let mut creation = Creation {
            request: request.clone(),
            newest: self.newest,
            compacted: self.compacted,
            kept_at_start: Vec::new(),
        };
        if creation.starts_at_the_compact_revision() {
            creation.kept_at_start = kept_by_a_compaction_at(&self.history, self.compacted);
            let mut kept = std::mem::take(&mut creation.kept_at_start);
            kept.retain(|event| creation.wants(event));
            creation.kept_at_start = kept;
        }
        Some(creation)
    }

    /// Sends a request that fails at once and changes nothing. Its response shows that the server has read all
    /// earlier requests.
    fn fence(&self) -> Creation {
        self.creation_of(&create(inverted())).expect("a creation")
    }

    async fn open(&self, [subject, reference]: Both<'_>) -> Result<[Side; 2], Difference> {
        let fence = self.fence();
        Ok([
            Side::open("the subject", subject, &fence, self.newest).await?,
            Side::open("etcd", reference, &fence, self.newest).await?,
        ])
    }

    /// Waits for all events up to now, and compares them.
    pub(crate) async fn settle(&mut self) -> Result<(), Difference> {
        self.hear_witness().await?;
        for side in self.streams.iter_mut().flatten().flatten() {
            side.hear_all(&self.history, self.newest).await?;
        }
        for [subject, reference] in self.streams.iter_mut().flatten() {
            subject.read_progress(self.newest).await?;
            for side in [&mut *subject, &mut *reference] {
                side.hear_what_is_there(self.newest).await?;
            }
            for (number, expected) in &reference.transcript.watchers {
                let actual = subject.transcript.watchers.get(number);
                let actual = actual.expect("both have responded to every request");
                count(expected, &mut self.reached);
                if let Some(difference) = watch_difference(actual, expected) {
                    return Err(difference.about(&format!("{:?}", expected.creation)));
                }
            }
            for side in [subject, reference] {
                side.transcript.settle(self.newest);
            }
        }
        Ok(())
    }

    async fn hear_witness(&mut self) -> Result<(), Difference> {
        let deadline = Instant::now() + DELIVERY_LIMIT;
        let last = |history: &[Event]| history.last().map_or(1, |it| key_and_revision(it).1);
        while last(&self.history) < self.newest {
            let received = self.witness.next(deadline).await;
            match received {
                Ok(Some(response)) => self.history.extend(response.events),
                other => {
                    return Err(violated("etcd", &format!("the witness got {other:?}")));
                }
            }
        }
        Ok(())
    }

    /// Waits until a new watcher at the newest revision gets its event, as often as there may be batches of
    /// revisions. Then the server has gone through all unsynced watchers.
    async fn sync_all_watchers(&mut self, servers: &mut Both<'_>) -> Result<(), Difference> {
        if !std::mem::take(&mut self.some_may_be_unsynced) || self.newest <= self.compacted.max(1) {
            return Ok(());
        }
        let revisions = self.newest - self.compacted.max(1);
        for _ in 0..=revisions / REVISIONS_OF_A_BATCH {
            for (name, server) in ["the subject", "etcd"].into_iter().zip(&mut *servers) {
                let newest = WatchCreateRequest {
                    key: vec![0],
                    range_end: vec![0],
                    start_revision: self.newest,
                    ..WatchCreateRequest::default()
                };
                let probe = WatchStream::open(server, create(newest)).await;
                let mut probe = probe.map_err(|status| violated(name, &format!("{status:?}")))?;
                let deadline = Instant::now() + DELIVERY_LIMIT;
                loop {
                    match probe.next(deadline).await {
                        Ok(Some(response)) if response.events.is_empty() => {}
                        Ok(Some(_)) => break,
                        other => return Err(violated(name, &format!("a probe got {other:?}"))),
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads from the reference until it has sent everything, and with `settled` from the subject, too. Otherwise
    /// reads only what the subject has already sent.
    pub(crate) async fn before_restart(&mut self, settled: bool) -> Result<(), Difference> {
        if settled {
            return self.settle().await;
        }
        self.hear_witness().await?;
        for [subject, reference] in self.streams.iter_mut().flatten() {
            subject.hear_what_is_there(self.newest).await?;
            reference.hear_all(&self.history, self.newest).await?;
        }
        Ok(())
    }

    /// Reopens all streams on both servers and resumes every watcher.
    pub(crate) async fn after_restart(
        &mut self,
        [subject, reference]: Both<'_>,
    ) -> Result<(), Difference> {
        for index in 0..STREAMS {
            let Some(before) = self.streams[index].take() else {
                continue;
            };
            let mut sides = self.open([&mut *subject, &mut *reference]).await?;
            let [on_subject, on_reference] = before.map(|side| side.transcript.watchers);
            let mut going_on: Vec<_> = on_subject
                .into_iter()
                .filter_map(|(number, watcher)| Some([watcher, on_reference.get(&number)?.clone()]))
                .filter(|both| {
                    both.iter().all(|it| it.is_alive()) && !both[0].creation.starts_too_early()
                })
                .collect();
            // No request can ask for id 0; the first watcher gets it.
            going_on.sort_by_key(|[watcher, _]| watcher.created.watch_id != 0);
            for both in going_on {
                for (side, watcher) in sides.iter_mut().zip(both) {
                    let request = create(watcher.resumption());
                    let creation = self.creation_of(&request);
                    side.send(&request, creation.as_ref(), false);
                    side.read_responses(self.newest).await?;
                    if let Some(resumed) = side.transcript.by_id_mut(watcher.created.watch_id) {
                        resumed.continue_from(watcher);
                    }
                }
            }
            self.streams[index] = Some(sides);
        }
        self.some_may_be_unsynced = self.streams.iter().any(Option::is_some);
        Ok(())
    }

    /// Compares the rest, and waits shortly for unexpected events.
    pub(crate) async fn finish(&mut self, mut servers: Both<'_>) -> Result<(), Difference> {
        self.sync_all_watchers(&mut servers).await?;
        self.settle().await?;
        tokio::time::sleep(QUIET_TIME).await;
        self.settle().await
    }
}

impl Side {
    async fn open(
        name: &'static str,
        server: &mut Connection,
        fence: &Creation,
        newest: i64,
    ) -> Result<Self, Difference> {
        let stream = WatchStream::open(server, create(fence.request.clone())).await;
        let mut side = Self {
            name,
            stream: stream.map_err(|status| violated(name, &format!("{status:?}")))?,
            transcript: Transcript::new(),
        };
        side.transcript.add_request(fence.clone());
        side.read_responses(newest).await?;
        Ok(side)
    }

    /// Sends a request and records its effect. `creation` is set if it creates a watcher.
    fn send(&mut self, request: &WatchRequest, creation: Option<&Creation>, abruptly: bool) {
        self.stream.send(request.clone());
        match &request.request_union {
            Some(RequestUnion::CreateRequest(_)) => {
                let creation = creation.expect("the requested creation");
                self.transcript.add_request(creation.clone());
            }
            Some(RequestUnion::CancelRequest(request)) => {
                if let Some(watcher) = self.transcript.by_id_mut(request.watch_id) {
                    watcher.cut_short |= abruptly;
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => self.transcript.progress_is_requested = true,
            None => {}
        }
    }

    fn take(&mut self, response: WatchResponse, newest: i64) -> Result<(), Difference> {
        let shown = format!("{response:?}");
        self.transcript.take(response, newest).map_err(|promise| {
            let shown: String = shown.chars().take(CHARACTERS_SHOWN).collect();
            violated(self.name, &format!("{promise}, in {shown}"))
        })
    }

    async fn read_responses(&mut self, newest: i64) -> Result<(), Difference> {
        let deadline = Instant::now() + DELIVERY_LIMIT;
        while !self.transcript.has_all_responses() {
            match self.stream.next(deadline).await {
                Ok(Some(response)) => self.take(response, newest)?,
                other => return Err(violated(self.name, &format!("no response but {other:?}"))),
            }
        }
        Ok(())
    }

    async fn hear_all(&mut self, history: &[Event], newest: i64) -> Result<(), Difference> {
        let deadline = Instant::now() + DELIVERY_LIMIT;
        loop {
            let mut watchers = self.transcript.watchers.values();
            let Some(lacking) = watchers.find(|it| it.lacks(history)) else {
                return Ok(());
            };
            let lacking = format!(
                "up to revision {newest} something is missing after {} from {:?}",
                lacking.delivered, lacking.creation
            );
            match self.stream.next(deadline).await {
                Ok(Some(response)) => self.take(response, newest)?,
                Ok(None) => return Err(violated(self.name, &lacking)),
                Err(status) => {
                    return Err(violated(
                        self.name,
                        &format!("{lacking}; ended with {status:?}"),
                    ));
                }
            }
        }
    }

    async fn hear_what_is_there(&mut self, newest: i64) -> Result<(), Difference> {
        while let Some(received) = self.stream.next_at_once().await {
            match received {
                Ok(response) => self.take(response, newest)?,
                Err(status) => return Err(violated(self.name, &format!("ended with {status:?}"))),
            }
        }
        Ok(())
    }

    /// Requests progress again until each stream has the response that it must get.
    async fn read_progress(&mut self, newest: i64) -> Result<(), Difference> {
        let requested = std::mem::take(&mut self.transcript.progress_is_requested);
        if !requested
            || self.stream.is_half_closed()
            || !self.transcript.must_report_progress(newest)
        {
            return Ok(());
        }
        let give_up = Instant::now() + DELIVERY_LIMIT;
        while self.transcript.progress < newest {
            if Instant::now() > give_up {
                return Err(violated(
                    self.name,
                    &format!("no progress to revision {newest}"),
                ));
            }
            self.stream.send(WatchRequest {
                request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            });
            match self.stream.next(Instant::now() + RETRY).await {
                Ok(Some(response)) => self.take(response, newest)?,
                Ok(None) => {}
                Err(status) => return Err(violated(self.name, &format!("ended with {status:?}"))),
            }
        }
        Ok(())
    }
}

/// A guarantee that one server violated, regardless of the other.
fn violated(name: &str, what: &str) -> Difference {
    Difference {
        expected: "a watch without violations".to_owned(),
        actual: format!("{name}: {what}"),
    }
}

fn inverted() -> WatchCreateRequest {
    WatchCreateRequest {
        key: b"fence".to_vec(),
        range_end: b"f".to_vec(),
        ..WatchCreateRequest::default()
    }
}

fn count(watcher: &Watcher, reached: &mut BTreeMap<String, u64>) {
    let mut add = |what: String| *reached.entry(what).or_insert(0) += 1;
    if watcher.settled == 0 && watcher.creation.request != inverted() {
        if watcher.created.canceled {
            add(format!("watch rejected {}", watcher.created.cancel_reason));
        } else {
            add("watch created".to_owned());
        }
    }
    for end in &watcher.ends {
        let by_server = end.compact_revision != 0;
        add(format!(
            "watch {}",
            if by_server { "compacted" } else { "cancelled" }
        ));
    }
    for event in &watcher.events {
        let kind = if is_delete(event) { "delete" } else { "put" };
        let before = if event.prev_kv.is_some() {
            " with its earlier record"
        } else {
            ""
        };
        add(format!("watched {kind}{before}"));
    }
}

const DELIVERY_LIMIT: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_millis(20);
const QUIET_TIME: Duration = Duration::from_millis(300);
/// The number of revisions whose events a server may send to one watcher before it serves others.
const REVISIONS_OF_A_BATCH: i64 = 1000;
const CHARACTERS_SHOWN: usize = 2000;
