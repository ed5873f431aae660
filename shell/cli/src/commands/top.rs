//! `metastore top`. It takes what etcd has, too: the status, `/metrics` and a watch. Of MetaStore it shows more.

mod metrics;
mod screen;
mod writes;

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use console::Term;
use metastore_proto::etcdserverpb::{RangeRequest, RangeResponse, StatusResponse};
use metastore_proto::metastorepb::list_accesses_request::Kind;
use metastore_proto::metastorepb::{
    ListAccessesRequest, ListAccessesResponse, ListWatchersResponse, OverviewResponse,
};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use self::metrics::Metrics;
use self::screen::{Answers, Frame};
use self::writes::WriteCounter;
use super::client::{Client, ClusterFlags};
use super::positive_duration;

/// What is not answered in this time is left out of a screen.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The rate of reads is taken from the newest so many.
const READS_MAX: u32 = 2000;

/// Show calls, latencies, the hottest prefixes and watchers of a member of MetaStore or etcd, live
#[derive(clap::Args)]
pub(super) struct Top {
    /// The time between two screens
    #[arg(long, default_value = "2s", value_parser = positive_duration)]
    interval: Duration,
    /// End after so many screens, and not at Ctrl-C
    #[arg(long, short = 'n', value_name = "COUNT")]
    iterations: Option<usize>,
    /// One of its --listen-metrics-urls, if the endpoint has no /metrics
    #[arg(long, value_name = "URL")]
    metrics_url: Option<String>,
    /// Do not watch all keys, which has the member send every new value
    #[arg(long)]
    no_keys: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Top {
    pub(super) async fn run(self) -> Result<()> {
        // It stays with one member. Otherwise it would subtract the counters of one from those of another.
        let endpoint = self.cluster.connect().await?.endpoint().to_string();
        let client = Client::new(&endpoint, &self.cluster.credentials)?;
        let scraper = match &self.metrics_url {
            Some(url) => Client::new(url, &self.cluster.credentials)?,
            None => Rc::clone(&client),
        };
        let writes = (!self.no_keys).then(|| WriteCounter::start(Rc::clone(&client)));
        let terminal = Term::stdout();
        let mut before = Some(scrape(&scraper).await?);
        let mut began = Instant::now();
        for _ in 0..self.iterations.unwrap_or(usize::MAX) {
            sleep(self.interval).await;
            let (now, written) = (
                scrape(&scraper).await,
                writes.as_ref().map(WriteCounter::take),
            );
            let seconds = std::mem::replace(&mut began, Instant::now())
                .elapsed()
                .as_secs_f64();
            let frame = Frame {
                endpoint: client.endpoint().to_string(),
                metrics: match (&now, &before) {
                    (Ok(now), before) => {
                        Ok((now.clone(), now.since(before.as_ref().unwrap_or(now))))
                    }
                    (Err(error), _) => Err(format!("{error}: {}", error.root_cause())),
                },
                seconds,
                written: written.unwrap_or_else(|| Err("--no-keys".into())),
                answers: ask(&client).await,
            };
            before = now.ok();
            draw(&terminal, &frame)?;
        }
        Ok(())
    }
}

async fn scrape(client: &Client) -> Result<Metrics> {
    let text = timeout(CALL_TIMEOUT, client.get("/metrics")).await;
    let text = text.unwrap_or_else(|_| Err(anyhow!("no answer")));
    let text = text.with_context(|| {
        format!(
            "cannot get {}/metrics (see --metrics-url)",
            client.endpoint()
        )
    })?;
    Ok(Metrics::parse(&text))
}

async fn ask(client: &Client) -> Answers {
    let (began, probe) = (
        Instant::now(),
        RangeRequest {
            key: screen::PROBE_KEY.into(),
            count_only: true,
            ..RangeRequest::default()
        },
    );
    let read: Result<RangeResponse, _> = call(client, "KV/Range", probe).await;
    let read_seconds = read.map(|_| began.elapsed().as_secs_f64());
    let reads = ListAccessesRequest {
        kind: Kind::Reads.into(),
        limit: READS_MAX,
        ..ListAccessesRequest::default()
    };
    let (status, overview, watchers, reads) = tokio::join!(
        call::<StatusResponse>(client, "Maintenance/Status", ()),
        call::<OverviewResponse>(client, "Admin/Overview", ()),
        call::<ListWatchersResponse>(client, "Admin/ListWatchers", ()),
        call::<ListAccessesResponse>(client, "Admin/ListAccesses", reads),
    );
    Answers {
        status: status.ok(),
        read_seconds,
        problems: overview.map(|it| it.problems).unwrap_or_default(),
        watchers: watchers.ok().map(|it| it.watchers),
        reads: reads.map(|it| it.accesses).unwrap_or_default(),
    }
}

async fn call<T: Message + Default + 'static>(
    client: &Client,
    method: &str,
    request: impl Message + Clone + 'static,
) -> Result<T, String> {
    match timeout(CALL_TIMEOUT, client.call_once(method, &request)).await {
        Ok(result) => result.map_err(|it| it.status.message().into()),
        Err(_) => Err(format!("no answer within {CALL_TIMEOUT:?}")),
    }
}

/// A terminal gets the screen in the place of the last one, anything else after it.
fn draw(terminal: &Term, frame: &Frame) -> Result<()> {
    const HOME: &str = "\x1b[H";
    const CLEAR_LINE: &str = "\x1b[K";
    const CLEAR_REST: &str = "\x1b[J";
    const ROWS_WITHOUT_TERMINAL: usize = 60;
    let text = match terminal.size_checked() {
        Some((rows, columns)) => {
            let lines = frame.lines(usize::from(rows) - 1).into_iter();
            let cut = |line: String| {
                console::truncate_str(&line, usize::from(columns) - 1, "…").into_owned()
            };
            format!(
                "{HOME}{}{CLEAR_REST}",
                String::from_iter(lines.map(|it| cut(it) + CLEAR_LINE + "\n"))
            )
        }
        None => frame.lines(ROWS_WITHOUT_TERMINAL).join("\n") + "\n\n",
    };
    Ok(terminal.write_str(&text)?)
}
