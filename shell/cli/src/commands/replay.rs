//! `metastore replay`: replays a recording that a member's flight recorder has written.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use chrono::{DateTime, SecondsFormat, Utc};
use metastore_core::etcd_snapshot::LeaseTime;
use metastore_core::flight_recorder::{self, BaseDecoder, Event, RecordingError, Status};
use metastore_core::member::Input;
use metastore_core::state::StateView;
use metastore_server::tooling::snapshot_stream::{self, Selection};
use metastore_server::tooling::{FrameFile, Recording, Segment};

use super::check::describe;
use super::restore::parse_time;

/// Replay a flight recording up to an index, a time or a failed assertion
///
/// The command applies the entries that --flight-recorder has recorded, and compares the resulting state with the
/// recorded one. If the recording goes back to the start of the process, it also replays raft. It needs up to twice the
/// memory of the member. The exit code is 1 if an assertion fails, if the replay differs from the recording, or if the
/// recording cannot be replayed.
#[derive(clap::Args)]
pub(super) struct Replay {
    /// The --flight-recorder directory, to replay the newest process, or one of its subdirectories
    dir: PathBuf,
    /// Stop after the raft log entry with this index
    #[arg(long, value_name = "INDEX")]
    to_index: Option<u64>,
    /// Stop at this time, such as 2026-12-25T08:00:00.250Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to_time: Option<DateTime<Utc>>,
    /// Print every event, not only leader changes and the last events
    #[arg(long)]
    timeline: bool,
    /// Save the final state as a snapshot. The file must not exist
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
}

/// The last events, which the panic hook prints. It is static because a release build aborts right after the hook.
static TAIL: Mutex<Tail> = Mutex::new(Tail {
    lines: VecDeque::new(),
    applying: None,
});

const TAIL_LINES: usize = 20;

struct Tail {
    lines: VecDeque<String>,
    /// The entry that is being applied.
    applying: Option<u64>,
}

/// A replay in progress.
struct Run<'a> {
    options: &'a Replay,
    recording: Recording,
    replay: flight_recorder::Replay,
    /// The wall-clock time of the last input or base.
    time: DateTime<Utc>,
    status: Option<Status>,
    /// Whether the last line of the tail is a timeout. Consecutive timeouts share a line, as they are frequent.
    shows_timeout: bool,
    has_start: bool,
    has_panicked: bool,
}

impl Replay {
    pub(super) async fn run(self) -> Result<()> {
        let recording = find(&self.dir)?;
        let segments = recording.open()?;
        ensure!(
            !segments.is_empty(),
            "the recording has no complete checkpoint to start from"
        );
        if let Some(path) = self.save.as_ref().filter(|it| it.exists()) {
            bail!("{} exists; name a new file", path.display());
        }
        std::panic::set_hook(Box::new(|panic| {
            let entry = print_tail().map_or(String::new(), |it| format!(" in entry {it}"));
            say!("an assertion failed{entry}: {panic}");
            std::process::exit(1);
        }));
        let mut run = Run {
            options: &self,
            time: recording.origin,
            recording,
            replay: flight_recorder::Replay::to_index(self.to_index),
            status: None,
            shows_timeout: false,
            has_start: false,
            has_panicked: false,
        };
        let ended = run.segments(&segments);
        print_tail();
        ended?;
        let state = run.report()?;
        match &self.save {
            Some(path) => save(state, path).await.context(path.display().to_string()),
            None => Ok(()),
        }
    }
}

fn find(dir: &Path) -> Result<Recording> {
    let name = dir.display();
    if let Some(recording) = Recording::at(dir) {
        return Ok(recording);
    }
    let mut all = Recording::list(dir).context(name.to_string())?;
    all.retain(|it| {
        let has_base = it.bases().is_ok_and(|bases| !bases.is_empty());
        if !has_base {
            say!("note: {} has no complete checkpoint", it.path.display());
        }
        has_base
    });
    let Some(newest) = all.pop() else {
        bail!("{name} has no recording; give the --flight-recorder directory");
    };
    for earlier in all {
        let path = earlier.path.display();
        say!("note: for an earlier process, replay {path}");
    }
    Ok(newest)
}

impl Run<'_> {
    fn segments(&mut self, segments: &[Segment]) -> Result<()> {
        for (number, Segment { base, events }) in (1..).zip(segments) {
            if let Some(base) = base.as_ref().filter(|_| self.replay.needs_base()) {
                self.load(base).context(base.path.display().to_string())?;
            }
            let goes_on = self.events(events, number == segments.len());
            if !goes_on.context(events.path.display().to_string())? {
                return Ok(());
            }
        }
        ensure!(
            self.options.to_index.is_none() && self.options.to_time.is_none(),
            "the recording ends at entry {}, at {}",
            self.status.and_then(|it| it.applied).unwrap_or(0),
            format_time(self.time)
        );
        Ok(())
    }

    fn load(&mut self, file: &FrameFile) -> Result<()> {
        let mut decoder = BaseDecoder::default();
        for frame in file.frames()? {
            decoder.push(&frame?)?;
        }
        let base = decoder.finish()?;
        self.time = self.wall_time(base.time);
        self.has_start |= base.config.is_some();
        let steps = match base.config {
            Some(_) => "the start of its process",
            None => "a checkpoint",
        };
        let (id, time) = (self.recording.member_id, format_time(self.time));
        say!("{time}  member {id:x} from {steps}");
        self.replay.load(base)?;
        let applied = self.replay.applied();
        ensure!(
            !self.is_after_stop(self.time) && self.options.to_index.or(applied) >= applied,
            "that point is not recorded; the state is known from entry {} at {time} onwards",
            applied.unwrap_or(0)
        );
        Ok(())
    }

    /// Replays the events of a file, and returns whether to continue. Only the last file may end in a torn frame.
    fn events(&mut self, file: &FrameFile, is_last: bool) -> Result<bool> {
        for frame in file.frames()? {
            if self.is_at_index() {
                break;
            }
            let event = match Event::decode(&frame?) {
                Err(RecordingError::Torn) if is_last => {
                    let path = file.path.display();
                    say!("note: {path} ends with a frame that is torn or damaged");
                    break;
                }
                event => event?,
            };
            if let Event::Input(now, _) = event {
                if self.is_after_stop(self.wall_time(now)) {
                    return Ok(false);
                }
                self.time = self.wall_time(now);
            }
            self.show(&event);
            self.replay
                .step(event, |index| tail().applying = Some(index))?;
            tail().applying = None;
        }
        Ok(!self.is_at_index())
    }

    fn is_at_index(&self) -> bool {
        self.options.to_index.is_some() && self.replay.applied() == self.options.to_index
    }

    fn show(&mut self, event: &Event) {
        self.has_panicked |= matches!(event, Event::Panic(_));
        let is_notable = match event {
            Event::Input(..) | Event::Entries(_) => false,
            Event::Gap | Event::Panic(_) => true,
            Event::Status(now) => match self.status.replace(*now) {
                Some(before) if (before.term, before.leader) == (now.term, now.leader) => {
                    if before.applied == now.applied {
                        return;
                    }
                    false
                }
                _ => true,
            },
        };
        let line = format!("{}  {event}", format_time(self.time));
        if is_notable || self.options.timeline {
            say!("{line}");
        }
        if !self.options.timeline {
            let lines = &mut tail().lines;
            let is_timeout = matches!(event, Event::Input(_, Input::Tick));
            if std::mem::replace(&mut self.shows_timeout, is_timeout) && is_timeout {
                lines.pop_back();
            }
            lines.push_back(line);
            lines.drain(..lines.len().saturating_sub(TAIL_LINES));
        }
    }

    fn report(&self) -> Result<StateView> {
        let (state, applied) = self
            .replay
            .state_view()
            .zip(self.replay.applied())
            .context(
                "the state at this point is unknown, because no checkpoint was recorded after a gap or a received snapshot; stop earlier",
            )?;
        let progress = self.replay.progress();
        let time = format_time(self.time);
        say!("stopped     after entry {applied}, which this process had applied at {time}");
        let compared = match progress.comparisons {
            0 => "the recording has no state to compare with up to here".to_owned(),
            count => format!("the state matched the recording in all {count} comparisons"),
        };
        say!("entries     {} applied; {compared}", progress.entries);
        let raft = match self.has_start {
            true => ", with the recorded results",
            false => ": the recording does not reach back to the start of the process",
        };
        say!("raft        {} inputs replayed{raft}", progress.inputs);
        if self.has_panicked {
            say!("panic       recorded, but not reproduced; the last entries may not be committed");
        }
        say!("revision    {}", state.kv.revision());
        describe(&state)?;
        Ok(state)
    }

    fn wall_time(&self, time: Duration) -> DateTime<Utc> {
        self.recording.origin + time
    }

    fn is_after_stop(&self, time: DateTime<Utc>) -> bool {
        self.options.to_time.is_some_and(|stop| time > stop)
    }
}

fn format_time(time: DateTime<Utc>) -> String {
    time.to_rfc3339_opts(SecondsFormat::Micros, true)
}

fn tail() -> std::sync::MutexGuard<'static, Tail> {
    TAIL.lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Prints the last events. Returns the entry that is being applied.
fn print_tail() -> Option<u64> {
    let tail = TAIL.try_lock().ok()?;
    if !tail.lines.is_empty() {
        say!("the last events:");
    }
    tail.lines.iter().for_each(|line| say!("  {line}"));
    tail.applying
}

async fn save(state: StateView, path: &Path) -> Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let mut chunks =
        snapshot_stream::spawn(state, Selection::Snapshot(LeaseTime::Remaining), |_| None)?;
    while let Some(chunk) = chunks.recv().await {
        file.write_all(&chunk?.bytes)?;
    }
    file.sync_all()?;
    say!("Snapshot saved at {}", path.display());
    Ok(())
}
