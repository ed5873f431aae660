//! Converts etcd's data directory at the first start. `metastore_core::conversion` makes the decisions.

mod source;

use std::collections::BTreeMap;
use std::io::Write;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use metastore_core::api::join;
use metastore_core::conversion::{Answer, Decision, EtcdMember, Offer, Prepared, decide};
use metastore_disk::data_dir::etcd::EtcdDir;
use metastore_server::config::Config;
use metastore_server::server::Server;
use metastore_server::tooling::{ConversionPeers, block_on, check_listeners};
use tokio::time::sleep;

use self::source::{Source, checksum};
use crate::snapshot::conversion::check_memory;
use crate::snapshot::progress::Progress;
use crate::without_sources;

const ROUND_PAUSE: Duration = Duration::from_millis(200);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Pieces of a checkpoint double in size while they take less time than this, so that slow links work too.
const PIECE_TIME: Duration = Duration::from_secs(3);
const PIECE_BYTES_MIN: u64 = 64 << 10;
const COPY_ATTEMPTS: u32 = 5;

/// Converts the data directory if it is etcd's. In a cluster, this waits for all members.
pub(crate) fn convert(config: &Config) -> Result<()> {
    let context = || format!("data directory {}", config.data_dir.display());
    let Some(dir) =
        EtcdDir::open(&config.data_dir, config.wal_dir.as_deref()).with_context(context)?
    else {
        return Ok(());
    };
    let began = Instant::now();
    if !dir.is_committed() {
        // The source holds etcd's lock until the commit.
        let committed = prepare(config, &dir).and_then(|_source| Ok(dir.commit()?));
        if committed.is_err()
            && let Err(error) = dir.abandon()
        {
            tracing::warn!(%error, folder = %dir.folder().display(), "cannot delete the files of the conversion; delete them yourself");
        }
        committed.with_context(|| match dir.is_committed() {
            true => context(),
            false => context() + ": cannot convert etcd's data, which are unchanged",
        })?;
    }
    let aside = dir.finish(&config.name).with_context(|| {
        context() + ": cannot complete the conversion; fix this and start again"
    })?;
    tracing::warn!(folder = %aside.display(), took = ?began.elapsed(),
        "converted etcd's data directory; etcd's files were moved aside, so delete them when you no longer need them");
    tracing::warn!(
        "member/snap/db is no longer a database, so turn off every tool that opens or copies it. A copy of it is not a \
         backup, and Gardener's etcd-backup-restore deletes the data directory. See the checklist in docs/operating/conversion.md"
    );
    Ok(())
}

fn prepare(config: &Config, dir: &EtcdDir) -> Result<Arc<Source>> {
    tracing::info!("the data directory belongs to etcd; converting it");
    let source = Arc::new(Source::read(dir, config)?);
    // A member that could not start afterwards must not take the directory away from etcd.
    Server::check(config).map_err(without_sources)?;
    check_listeners(config).map_err(without_sources)?;
    let is_current = |it: &Offer| {
        Offer {
            prepared: None,
            ..it.clone()
        } == source.offer
    };
    let prepared = dir
        .prepared()
        .filter(is_current)
        .and_then(|it| it.prepared)
        .filter(|it| is_intact(dir, it));
    block_on(async {
        let peers = ConversionPeers::start(
            config,
            Offer {
                prepared,
                ..source.offer.clone()
            },
            dir.checkpoint(),
        )?;
        check_left_members(&source, &peers).await?;
        Rounds {
            dir,
            source: &source,
            peers,
            known: source.offer.members.clone(),
            reported: BTreeMap::new(),
        }
        .run()
        .await
    })??;
    Ok(source)
}

/// A forced conversion begins an unrelated cluster, so it cannot fence the members that it leaves.
async fn check_left_members(source: &Source, peers: &ConversionPeers) -> Result<()> {
    let left = source.fork.iter().flat_map(|it| &it.left);
    for (member, answer) in
        join_all(left.map(async |it| (it, peers.who_is_at(&it.peer_urls).await))).await
    {
        let serves = match answer {
            Some(join::Answer::Etcd { cluster_id, serves }) => {
                serves && cluster_id == source.offer.cluster_id
            }
            // A conversion keeps the ids of the members, but draws a new one for their cluster.
            Some(join::Answer::Member { standing, .. }) => {
                standing.serves() && standing.has_member(source.offer.member_id)
            }
            _ => false,
        };
        ensure!(
            !serves,
            "--force-new-cluster: the cluster of this member still has a quorum at {}, so there would be two clusters. To convert the cluster, stop \
             all members and start MetaStore on each without that flag. To go on with this member alone, stop the others first. \
             For a drill, restore a snapshot instead",
            member.peer_urls.join(",")
        );
    }
    Ok(())
}

fn is_intact(dir: &EtcdDir, prepared: &Prepared) -> bool {
    checksum(&dir.checkpoint()).is_ok_and(|it| it == (prepared.bytes, prepared.checksum))
}

/// Asks the other members again and again, and does what their answers call for.
struct Rounds<'a> {
    dir: &'a EtcdDir,
    source: &'a Arc<Source>,
    peers: Rc<ConversionPeers>,
    /// The members to ask, by id.
    known: BTreeMap<u64, EtcdMember>,
    /// What was last logged about each member, and when.
    reported: BTreeMap<u64, (String, Instant)>,
}

impl Rounds<'_> {
    /// Returns when this member may commit.
    async fn run(mut self) -> Result<()> {
        loop {
            let (answers, mut errors) = self.ask_all().await;
            self.dir.check_after_wait()?;
            let decision = decide(&self.peers.offer.borrow(), &answers);
            match decision {
                Decision::Commit => return Ok(()),
                Decision::Build => {
                    self.build().await?;
                    continue;
                }
                Decision::Copy(id, prepared) => self.copy(id, prepared).await?,
                Decision::Wait => {}
                Decision::Ask(absent) => {
                    for member in absent {
                        let id = member.id;
                        if self.known.insert(id, member).is_some() {
                            let error = errors.remove(&id);
                            self.report(id, error.as_deref().unwrap_or("another member answers at its peer URL"));
                        }
                    }
                }
                Decision::Removed => bail!("this member was removed from its cluster; move the directory aside, and add the member again"),
                Decision::Diverged(id) => self.report(
                    id,
                    "its data differ from those of the other members. After a restore, restore all members from the same \
                     snapshot. Otherwise return to etcd, and replace that member",
                ),
                Decision::OtherCluster(id) => self.report(
                    id,
                    "it runs MetaStore on other data. If it was started empty, stop it, and give it etcd's data or remove it in \
                     etcd. After a restore, restore this member from the same snapshot as the others. Only if its cluster has been \
                     serving, replace this member",
                ),
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    async fn ask_all(&self) -> (BTreeMap<u64, Answer>, BTreeMap<u64, String>) {
        let others = self
            .known
            .values()
            .filter(|it| it.id != self.source.offer.member_id);
        let (mut answers, mut errors) = (BTreeMap::new(), BTreeMap::new());
        for (id, result) in join_all(others.map(async |it| (it.id, self.peers.ask(it).await))).await
        {
            match result {
                Ok(answer) => _ = answers.insert(id, answer),
                Err(error) => _ = errors.insert(id, error.to_string()),
            }
        }
        (answers, errors)
    }

    async fn build(&self) -> Result<()> {
        tracing::info!("this member has the newest log; building the first checkpoint");
        self.peers.offer.borrow_mut().prepared = None;
        let (source, file, path) = (
            Arc::clone(self.source),
            self.dir.begin()?,
            self.dir.checkpoint(),
        );
        self.publish(tokio::task::spawn_blocking(move || source.build(&file, &path)).await??)
    }

    /// Only local failures are errors. After any other, the next round tries again.
    async fn copy(&mut self, id: u64, prepared: Prepared) -> Result<()> {
        check_memory(prepared.index_bytes)?;
        tracing::info!(
            remote_peer_name = self.known[&id].name,
            bytes = prepared.bytes,
            "copying the first checkpoint from the member with the newest log"
        );
        self.peers.offer.borrow_mut().prepared = None;
        let (mut file, mut progress) =
            (self.dir.begin()?, Progress::new("copying", prepared.bytes));
        let (mut offset, mut length, mut failures) = (0, PIECE_BYTES_MIN, 0);
        while offset < prepared.bytes && failures < COPY_ATTEMPTS {
            let began = Instant::now();
            match self.peers.fetch(&self.known[&id], offset, length).await {
                Ok(piece) => {
                    file.write_all(&piece)
                        .context("cannot write the checkpoint")?;
                    progress.add(piece.len())?;
                    (offset, failures) = (offset + piece.len() as u64, 0);
                    length = (length << u8::from(began.elapsed() < PIECE_TIME))
                        .min(ConversionPeers::PIECE_BYTES_MAX);
                }
                Err(error) => {
                    self.report(id, &error.to_string());
                    (length, failures) = (PIECE_BYTES_MIN, failures + 1);
                    sleep(ROUND_PAUSE).await;
                }
            }
        }
        if is_intact(self.dir, &prepared) {
            self.publish(prepared)
        } else {
            Ok(())
        }
    }

    fn publish(&self, prepared: Prepared) -> Result<()> {
        let offer = Offer {
            prepared: Some(prepared),
            ..self.source.offer.clone()
        };
        self.dir.prepare(&offer)?;
        self.peers.offer.replace(offer);
        tracing::info!(
            "stored the first checkpoint; the conversion completes once all members have it, or a quorum after a restore"
        );
        Ok(())
    }

    fn report(&mut self, id: u64, error: &str) {
        if self
            .reported
            .get(&id)
            .is_some_and(|(last, at)| last == error && at.elapsed() < REPORT_INTERVAL)
        {
            return;
        }
        self.reported.insert(id, (error.into(), Instant::now()));
        let member = &self.known[&id];
        tracing::warn!(
            remote_peer_id = format!("{id:x}"),
            remote_peer_name = member.name,
            remote_peer_urls = member.peer_urls.join(","),
            error,
            "the conversion needs all members, and waits for this one; start MetaStore on its data directory. etcd's files \
             here are unchanged, so you can also return to etcd, for example to remove a member that has no data"
        );
    }
}
