//! `metastore top`. It works with etcd too, by using the status, `/metrics` and a watch. MetaStore's Admin service adds
//! problems, watchers and reads.

mod keyboard;
mod metrics;
mod screen;
mod writes;

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use console::Term;
use metastore_client::Client;
use metastore_proto::etcdserverpb::StatusRequest;
use metastore_proto::metastorepb::list_accesses_request::Kind;
use metastore_proto::metastorepb::{ListAccessesRequest, ListWatchersRequest, OverviewRequest};
use metastore_server::tooling::probe_read;
use tokio::time::{Instant, sleep, timeout};

use self::metrics::Metrics;
use self::screen::{Answers, Frame};
use self::writes::WriteCounter;
use super::connection::ClusterFlags;
use super::{positive_duration, until_signal};
use crate::snapshot::progress::catch_signals;

/// A call that takes longer than this is left out of the screen.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The read rate is estimated from at most this many of the newest access log records.
const READS_MAX: u32 = 2000;

/// Show the calls, latencies, busiest prefixes and watchers of a MetaStore or etcd member, live
#[derive(clap::Args)]
pub(super) struct Top {
    /// The time between updates
    #[arg(long, default_value = "2s", value_parser = positive_duration)]
    interval: Duration,
    /// Exit after this many updates instead of running until q or Ctrl-C
    #[arg(long, short = 'n', value_name = "COUNT")]
    iterations: Option<usize>,
    /// One of the member's --listen-metrics-urls, if the endpoint does not serve /metrics
    #[arg(long, value_name = "URL")]
    metrics_url: Option<String>,
    /// Do not watch all keys. The watch makes the member send every new value to this command
    #[arg(long)]
    no_keys: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Top {
    pub(super) async fn run(self) -> Result<()> {
        // The terminal has to be restored after a signal too.
        catch_signals()?;
        tokio::select! {
            result = self.show() => result,
            _ = until_signal(async { keyboard::quit().await; Ok(()) }) => Ok(()),
        }
    }

    async fn show(self) -> Result<()> {
        // Stay with one member, because the counters of different members cannot be subtracted from each other.
        let endpoint = self.cluster.connect().await?.endpoint().to_string();
        let client = self.cluster.credentials.client(&endpoint)?;
        let scraper = match &self.metrics_url {
            Some(url) => self.cluster.credentials.client(url)?,
            None => Rc::clone(&client),
        };
        let writes = (!self.no_keys).then(|| WriteCounter::start(Rc::clone(&client)));
        let terminal = Term::stdout();
        let mut before = Some(scrape(&scraper).await?);
        let mut began = Instant::now();
        for _ in 0..self.iterations.unwrap_or(usize::MAX) {
            sleep(self.interval).await;
            let now = scrape(&scraper).await;
            let written = writes.as_ref().map(WriteCounter::take);
            let seconds = std::mem::replace(&mut began, Instant::now())
                .elapsed()
                .as_secs_f64();
            let metrics = now.map(|now| (now.since(before.as_ref().unwrap_or(&now)), now));
            let frame = Frame {
                endpoint: client.endpoint().to_string(),
                metrics,
                seconds,
                written: written.unwrap_or_else(|| Err(Rc::new(anyhow!("--no-keys is set")))),
                answers: ask(&client).await,
            };
            draw(&terminal, &frame)?;
            before = frame.metrics.ok().map(|(_, now)| now);
        }
        Ok(())
    }
}

async fn scrape(client: &Client) -> Result<Metrics> {
    let text = timeout(CALL_TIMEOUT, client.metrics()).await;
    let text = text.unwrap_or_else(|_| Err(anyhow!("no response")));
    let url = client.endpoint();
    let text = text.with_context(|| format!("cannot get {url}/metrics (see --metrics-url)"))?;
    Ok(Metrics::parse(&text))
}

async fn ask(client: &Client) -> Answers {
    let probe = probe_read();
    let began = Instant::now();
    let read = client.call_within(CALL_TIMEOUT, &probe).await;
    let read_seconds = read.map(|_| began.elapsed().as_secs_f64());
    let reads = ListAccessesRequest {
        kind: Kind::Reads.into(),
        limit: READS_MAX,
        ..ListAccessesRequest::default()
    };
    let (status, overview, watchers, reads) = tokio::join!(
        client.call_within(CALL_TIMEOUT, &StatusRequest {}),
        client.call_within(CALL_TIMEOUT, &OverviewRequest {}),
        client.call_within(CALL_TIMEOUT, &ListWatchersRequest {}),
        client.call_within(CALL_TIMEOUT, &reads),
    );
    Answers {
        status: status.ok(),
        read_seconds,
        problems: overview.map(|it| it.problems).unwrap_or_default(),
        watchers: watchers.ok().map(|it| it.watchers),
        reads: reads.map(|it| it.accesses).unwrap_or_default(),
    }
}

/// On a terminal, each screen replaces the previous one. Otherwise the screens are printed one after the other.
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
            let lines = String::from_iter(lines.map(|it| cut(it) + CLEAR_LINE + "\n"));
            format!("{HOME}{lines}{CLEAR_REST}")
        }
        None => frame.lines(ROWS_WITHOUT_TERMINAL).join("\n") + "\n\n",
    };
    Ok(terminal.write_str(&text)?)
}
