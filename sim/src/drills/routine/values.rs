//! Drills for value files: the repair of damage, and the return of memory and disk space.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::request::ClientRequest;
use metastore_core::mvcc::View;
use metastore_core::mvcc::values::is_evictable;
use metastore_disk::store::Scrub;
use metastore_proto::etcdserverpb::{CompactionRequest, PutRequest};

use super::{agreement, leader, members, voters};
use crate::cluster::Cluster;
use crate::cluster::channel::Channel;
use crate::cluster::driver::Call;
use crate::cluster::values::TEND_INTERVAL;
use crate::runner::rng::Rng;

const KEY: &[u8] = b"damaged";

/// Runs the drills on a cluster without faults.
pub(crate) async fn succeed(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let mut rng = Rng::new(cluster.world.values_seed, "drills");
    let failed = |why| Failure::new("values", why);
    agreement(cluster).await?;
    let all = members(cluster);
    if all.len() > 1 {
        repair(cluster, all[rng.index(all.len())], &mut rng)
            .await
            .map_err(failed)?;
    }
    if voters(cluster).len() > 2 {
        let lost = match rng.permille(500) {
            true => lose_compacted_value(cluster).await,
            false => lose_replayed_value(cluster).await,
        };
        lost.map_err(failed)?;
        agreement(cluster).await?;
    }
    for id in members(cluster) {
        defragment(cluster, id).await.map_err(failed)?;
    }
    Ok(())
}

/// Damage that the scrub has found is gone from the files soon after.
async fn repair(cluster: &Rc<Cluster>, id: u64, rng: &mut Rng) -> Result<(), String> {
    {
        let view = view_of(cluster, id)?;
        for record in view.retained().filter(|_| rng.permille(200)).take(10) {
            cluster.disk(id).borrow_mut().rot(&view, record);
        }
    }
    eventually(|| {
        let view = view_of(cluster, id)?;
        let errors = cluster
            .disk(id)
            .borrow()
            .exposed(|| Vec::from_iter(Scrub::all(&view).flatten()));
        errors.first().map_or(Ok(()), |it| {
            Err(format!("m{id} has not repaired its files: {it}"))
        })
    })
    .await
}

/// Leaves a follower behind an entry that needs a value which is damaged there, and compacted on all other members.
async fn lose_compacted_value(cluster: &Rc<Cluster>) -> Result<(), String> {
    let leader = leader(cluster)?;
    let id = voters(cluster)
        .into_iter()
        .find(|it| *it != leader)
        .expect("there are three");
    put(cluster, leader, 300).await;
    let view = checkpointed_view(cluster, id).await?;
    damage_and_stop(cluster, id, &view);
    use_and_compact(cluster, leader).await?;
    cluster.start(id);
    Ok(())
}

/// All followers restart, and replay an entry that needs such a value. None of them can check the leader's snapshot.
async fn lose_replayed_value(cluster: &Rc<Cluster>) -> Result<(), String> {
    let (leader, mut views) = (leader(cluster)?, Vec::new());
    put(cluster, leader, 300).await;
    for id in voters(cluster).into_iter().filter(|it| *it != leader) {
        views.push((id, checkpointed_view(cluster, id).await?));
    }
    use_and_compact(cluster, leader).await?;
    for (id, view) in views {
        damage_and_stop(cluster, id, &view);
        drop(view);
        cluster.start(id);
    }
    Ok(())
}

async fn propose(cluster: &Rc<Cluster>, id: u64, request: Request) {
    let command = Command::new(request, Caller::Server);
    cluster.request(id, ClientRequest::Propose(command)).await;
}

/// Puts a value of `len` bytes, or keeps the value if that is 0. A full store refuses, and then there is nothing to lose.
async fn put(cluster: &Rc<Cluster>, id: u64, len: usize) {
    let request = PutRequest {
        key: KEY.into(),
        value: vec![b'v'; len],
        ignore_value: len == 0,
        ..PutRequest::default()
    };
    propose(cluster, id, Request::Put(request)).await;
}

/// Commits an entry that needs the value, and then compacts the value.
async fn use_and_compact(cluster: &Rc<Cluster>, id: u64) -> Result<(), String> {
    put(cluster, id, 0).await;
    let request = CompactionRequest {
        revision: view_of(cluster, id)?.revision(),
        physical: false,
    };
    propose(cluster, id, Request::Compact(request)).await;
    sleep(Duration::from_secs(1)).await;
    Ok(())
}

/// The view of a member after it has caught up and written all values to files.
async fn checkpointed_view(cluster: &Rc<Cluster>, id: u64) -> Result<View, String> {
    cluster.request(id, ClientRequest::ReadIndex).await;
    defragment(cluster, id).await?;
    view_of(cluster, id)
}

fn damage_and_stop(cluster: &Rc<Cluster>, id: u64, view: &View) {
    view.history(KEY)
        .map(|it| cluster.disk(id).borrow_mut().rot(view, it.newest()));
    cluster.power_off(id);
}

/// After a defragmentation a member has no garbage, no other files, and no more values in memory than its budget allows.
async fn defragment(cluster: &Rc<Cluster>, id: u64) -> Result<(), String> {
    let (process, answer) = (
        cluster.process(id).ok_or("a member is down")?,
        Channel::new(),
    );
    let compacted = view_of(cluster, id)?.compact_revision();
    process
        .inbox
        .push(Call::Request(ClientRequest::Defragment, answer.clone()));
    eventually(|| {
        answer
            .take_all()
            .into_iter()
            .next()
            .map(drop)
            .ok_or(format!("m{id} never finishes defragmenting"))
    })
    .await?;
    eventually(|| {
        let (published, disk) = (process.published.borrow(), cluster.disk(id));
        let (view, disk) = (&published.view, disk.borrow());
        let files = view.files();
        let stored: u64 = files.value_files.iter().map(|(_, it)| it.value_bytes).sum();
        let needed: u64 = view
            .retained()
            .filter_map(|it| files.table.get(it.position()))
            .map(|it| u64::from(it.len))
            .sum();
        // A view may reach one copy of a value through both its key and the compacted part of the event log.
        let in_memory: BTreeMap<_, _> = view
            .held()
            .filter(|it| is_evictable(it, disk.values.inline_bytes))
            .map(|it| (it.value().as_ptr(), it.value_len() as u64))
            .collect();
        let limits = [
            (
                "values in memory",
                in_memory.values().sum(),
                disk.values.budget_bytes,
            ),
            ("files on disk", disk.store_bytes(), files.bytes()),
            (
                "values in files",
                stored,
                if view.compact_revision() == compacted {
                    needed
                } else {
                    stored
                },
            ),
        ];
        let exceeded = limits.into_iter().find(|(_, bytes, limit)| bytes > limit);
        exceeded.map_or(Ok(()), |(what, bytes, limit)| {
            Err(format!(
                "m{id} keeps {bytes} bytes of {what} instead of {limit}"
            ))
        })
    })
    .await
}

fn view_of(cluster: &Cluster, id: u64) -> Result<View, String> {
    Ok(cluster
        .process(id)
        .ok_or("a member is down")?
        .published
        .borrow()
        .view
        .clone())
}

async fn eventually(check: impl Fn() -> Result<(), String>) -> Result<(), String> {
    for _ in 0..100 {
        if check().is_ok() {
            return Ok(());
        }
        sleep(TEND_INTERVAL).await;
    }
    check()
}
