//! The simulated clients. Each module implements one kind of client, which uses its own keys.

use std::pin::Pin;
use std::rc::Rc;

use madsim::task::spawn_local;

use crate::clients::client::Client;
use crate::cluster::Cluster;

pub(crate) mod backups;
pub(crate) mod client;
mod disaster_recovery;
pub(crate) mod general;
pub(crate) mod go_client;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod locks;
pub(crate) mod membership;
pub(crate) mod sticky_reads;
pub(crate) mod transfers;
pub(crate) mod watch_client;
pub(crate) mod watch_resume;
pub(crate) mod watches;

type BoxFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Starts all clients of the world. They run until the fault phase ends.
pub(crate) fn begin(cluster: &Rc<Cluster>) {
    let world = &cluster.world;
    let client = |number| Client::new(Rc::clone(cluster), number);
    let spawn = |work: BoxFuture| {
        let cluster = Rc::clone(cluster);
        cluster.active_clients.set(cluster.active_clients.get() + 1);
        spawn_local(async move {
            work.await;
            cluster.active_clients.set(cluster.active_clients.get() - 1);
        });
    };
    for number in 1..=world.key_clients {
        spawn(Box::pin(keys::run(client(number))));
    }
    for number in 1..=world.transfer_clients {
        spawn(Box::pin(transfers::run(client(100 + number))));
    }
    for number in 1..=world.lease_clients {
        spawn(Box::pin(leases::hold(client(200 + number))));
    }
    for number in 1..=leases::lease_query_clients(world) {
        spawn(Box::pin(leases::query(client(250 + number))));
    }
    for number in 1..=world.watch_clients {
        spawn(Box::pin(watches::run(client(300 + number))));
    }
    for number in 1..=world.membership_clients {
        spawn(Box::pin(membership::run(client(400 + number))));
    }
    for number in 1..=world.lock_clients {
        spawn(Box::pin(locks::run(client(500 + number))));
    }
    if world.lease_storm_size > 0 {
        for number in 1..=STORMS {
            spawn(Box::pin(leases::storm(client(800 + number))));
        }
    }
    for number in 1..=world.watch_resume_clients {
        spawn(Box::pin(watch_resume::run(client(700 + number))));
    }
    for number in 1..=world.general_clients * u64::from(world.skips_reference == 0) {
        spawn(Box::pin(general::run(client(900 + number))));
    }
    for number in 1..=world.backup_clients {
        spawn(Box::pin(backups::run(client(950 + number))));
    }
    for number in 1..=world.sticky_read_clients {
        spawn(Box::pin(sticky_reads::run(client(600 + number))));
    }
}

/// Clients that grant the leases of a storm.
const STORMS: u64 = 4;
