//! The reads of evicted values and old entries, the scrub, and the rot of value files.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::key::KeyRange;
use metastore_core::api::request::ClientRequest;
use metastore_core::member::Input;
use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{LazyMessage, Load, Piece, ValueError, View, Wait};
use metastore_core::raft::disk_op::{DiskReply, Read};
use metastore_disk::store::Scrub;
use metastore_proto::etcdserverpb::range_request::SortTarget;
use metastore_proto::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;

use super::channel::Channel;
use super::disk::Disk;
use super::driver::Call;
use super::process::Process;
use super::{Cluster, storage};
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;

/// The time between two steps of the scrub.
pub(crate) const TEND_INTERVAL: Duration = Duration::from_millis(200);

/// Performs a read of a member after a while. Reads may overtake each other, and may fail while faults are enabled.
pub(super) fn read(cluster: &Rc<Cluster>, process: &Rc<Process>, call: u64, read: Read) {
    let (cluster, process) = (Rc::clone(cluster), Rc::clone(process));
    spawn_local(async move {
        let has_faults = cluster.faults_enabled.get();
        let takes = cluster
            .fault_rng
            .borrow_mut()
            .between(0, 9)
            .saturating_sub(6);
        if has_faults && takes > 0 {
            sleep(Duration::from_millis(takes)).await;
            storage::wait_for_data_disk(&cluster, &process).await;
        }
        if !process.alive.get() {
            return;
        }
        let may_fail =
            has_faults && (matches!(read, Read::Entries(_)) || cluster.world.values_seed % 2 == 1);
        let reply = cluster
            .disk(process.id)
            .borrow()
            .read(read, if may_fail { 20 } else { 0 });
        cluster.sometimes.saw(match &reply {
            DiskReply::Entries(entries) if entries.is_empty() => Situation::EntriesUnreadable,
            DiskReply::Entries(_) => Situation::EntriesReadBack,
            _ => Situation::ValuesRead,
        });
        process
            .inbox
            .push(Call::Disk(Input::DiskReply(call, reply)));
    });
}

/// Scrubs the files of a process and reports their damage. While faults are enabled it also damages and defragments them.
///
/// The rot is undone when the faults end, because it may have hit every copy of a value. A drill checks the repair.
pub(super) async fn tend(cluster: Rc<Cluster>, process: Rc<Process>) {
    let mut rng = Rng::new(
        cluster.world.values_seed,
        &format!("rot {} {}", process.id, process.incarnation),
    );
    let mut scrub = Scrub::default();
    while process.alive.get() {
        {
            let (disk, published) = (cluster.disk(process.id), process.published.borrow());
            let (mut disk, view) = (disk.borrow_mut(), &published.view);
            if cluster.faults_enabled.get() {
                if cluster.world.values_seed % 2 == 1 && rng.permille(40) {
                    rot_current_values(&mut disk, view, &mut rng);
                }
                if rng.permille(10) {
                    process
                        .inbox
                        .push(Call::Disk(Input::LogRoom(rng.between(0, 20_000))));
                }
                if cluster.world.values_seed % 2 == 1 && rng.permille(20) && disk.break_file(view) {
                    process.inbox.push(Call::Disk(Input::BrokenFile));
                }
                if rng.permille(10) {
                    process
                        .inbox
                        .push(Call::Request(ClientRequest::Defragment, Channel::new()));
                }
            }
            disk.exposed(|| scrub.step(view, usize::MAX, 8));
            disk.tend()
                .into_iter()
                .for_each(|it| process.inbox.push(Call::Disk(Input::Damaged(it))));
        }
        sleep(TEND_INTERVAL).await;
    }
}

/// Undoes the rot on all disks.
pub(crate) fn undo_rot(cluster: &Cluster) {
    let nodes = cluster.nodes.borrow();
    nodes
        .all()
        .into_iter()
        .filter_map(|id| nodes.disk(id))
        .for_each(|it| it.borrow().undo_rot());
}

/// Damages some of the values that clients are most likely to use, and sometimes has a client list them.
fn rot_current_values(disk: &mut Disk, view: &View, rng: &mut Rng) {
    for history in view.histories(KeyRange::ALL) {
        if rng.permille(500) {
            disk.rot(view, history.newest());
        }
    }
    if rng.permille(300) {
        check_list(disk, view);
    }
}

/// Lists all keys as a server does, with each damaged value supplied as after its repair. No wrong byte may get through.
fn check_list(disk: &Disk, view: &View) {
    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..RangeRequest::default()
    };
    let load = |item: &mut dyn Load| {
        while let Err(ValueError::Damaged(damage)) = disk.exposed(|| item.load(Wait::ForDisk)) {
            assert!(
                damage.to_string().contains(".values") && view.files().has_known_damage(),
                "{damage}"
            );
            item.supply(
                &view
                    .repaired(&damage.record)
                    .expect("checkers read intact files"),
            );
        }
    };
    let mut sorted = view.range(&all).expect("the range is valid");
    sorted.kvs.sort_by(|a, b| a.value.cmp(&b.value));
    let by_value = RangeRequest {
        sort_target: SortTarget::Value.into(),
        ..all.clone()
    };
    assert!(
        view.range(&by_value) == Ok(sorted),
        "evicted values are sorted like the others"
    );
    let work = &mut Work::at_most(u64::MAX);
    let mut selection = view.select_range(&all, work).expect("the range is valid");
    let pieces = selection
        .clone()
        .into_message()
        .into_pieces(200)
        .flat_map(|mut piece| {
            load(&mut piece);
            piece.into_bytes()
        });
    let streamed = RangeResponse::decode(&Vec::from_iter(pieces)[..]).ok();
    load(&mut selection);
    for found in [streamed, Some(selection.into_response())] {
        assert!(found == view.range(&all).ok(), "no damaged value is served");
    }
}

/// Ends the process of a member that lacks a value and has no peer. Its operator puts the files back.
pub(super) fn lost(cluster: &Rc<Cluster>, process: &Process) {
    cluster.sometimes.saw(Situation::StoppedForValue);
    if cluster.world.values_seed.is_multiple_of(2) || process.published.borrow().members.len() > 1 {
        cluster.fail(Failure::new(
            "values",
            format!("m{} stops for a value that it could get", process.id),
        ));
    }
    cluster.disk(process.id).borrow().undo_rot();
    cluster.crash(process.id, "because it lacks a value", cluster.down_time());
}

/// The bytes of a piece whose files are intact.
pub(crate) fn loaded(mut piece: Piece) -> Vec<u8> {
    piece.load(Wait::Never).expect("checkers read intact files");
    piece.into_bytes()
}

/// Decodes a message as its client receives it.
pub(crate) fn decode<T: Message + Default>(message: LazyMessage) -> T {
    let decoded = match message.files() {
        None => T::decode(message),
        Some(_) => T::decode(&Vec::from_iter(message.into_pieces(50).flat_map(loaded))[..]),
    };
    decoded.expect("what the store encodes can be decoded")
}
