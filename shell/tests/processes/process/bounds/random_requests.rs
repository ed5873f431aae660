//! Random requests of every method, on gRPC and the gateway, from clients that read quickly, slowly or not at all. The member
//! has 256 MiB of memory and a store of 1 GB.

use std::thread;

use metastore_server::methods::{METHODS, Method};
use metastore_test_support::json_client::encode;
use metastore_test_support::random::{Random, seed_of_this_run};

use super::*;

const KEYS: usize = 10_000;
const CLIENTS: u64 = 6;
const CALLS: usize = 110;

/// The stalled calls that each client keeps open.
const STALLED_MAX: usize = 25;

/// A request that the member would serve, or refuse for what it names. Large ones come only through the gateway, because the raw
/// client sends a single frame.
fn request(method: &Method, random: &mut Random, value_bytes_max: usize) -> Value {
    let (first, count) = (random.index(KEYS), *random.pick(&[1, 10, 300, KEYS]));
    let (key, end) = (bytes(&name(first)), bytes(&name(first + count)));
    let value = bytes(&"w".repeat(random.index(value_bytes_max)));
    let (lease, flag) = (random.between(1, 4), random.percent(50));
    let sort_target = *random.pick(&["KEY", "KEY", "MOD", "VALUE"]);
    let range = json!({"key": key, "range_end": end, "sort_target": sort_target, "limit": random.pick(&[0, 0, 5]), "keys_only": random.percent(10)});
    let put =
        json!({"key": key, "value": value, "prev_kv": flag, "lease": random.pick(&[0, 0, lease])});
    // The store must stay large.
    let delete =
        json!({"key": key, "range_end": bytes(&name(first + count.min(200))), "prev_kv": true});
    let compare = json!({"key": key, "range_end": end, "target": "VALUE", "result": "GREATER", "value": bytes("a")});
    let revision = random.between(1, 10_000);
    match method.path.rsplit('/').next().unwrap() {
        "Range" | "RangeStream" => range,
        "Put" => put,
        "DeleteRange" => delete,
        "Txn" => {
            let write = [
                json!({"request_put": put}),
                json!({"request_delete_range": delete}),
                json!({"request_range": range}),
            ];
            json!({"compare": vec![compare; random.index(4)], "success": [{"request_range": range}, random.pick(&write)]})
        }
        "BatchPut" => json!({"puts": [put]}),
        "BatchDelete" => json!({"keys": [key], "prev_kv": true}),
        "Watch" if method.path.starts_with("/etcd") => {
            json!({"create_request": {"key": key, "range_end": end, "prev_kv": true, "fragment": flag, "start_revision": random.pick(&[0, revision])}})
        }
        "Compact" => json!({"revision": revision / 4}),
        "LeaseGrant" => json!({"ID": lease, "TTL": 5}),
        "LeaseRevoke" | "LeaseKeepAlive" => json!({"ID": lease}),
        "LeaseTimeToLive" => json!({"ID": lease, "keys": true}),
        "Lock" | "Campaign" | "Leader" | "Observe" => json!({"name": bytes("name")}),
        "RoleAdd" => json!({"name": name(first)}),
        _ => json!({}),
    }
}

/// The open calls of one client.
#[derive(Default)]
struct Calls {
    grpc: Vec<RawClient>,
    json: Vec<TcpStream>,
}

fn run_client(server: &ServerProcess, seed: u64) -> Calls {
    let (mut random, mut stalled) = (Random::seeded(seed), Calls::default());
    // A drain would close the other connections.
    let methods = Vec::from_iter(
        METHODS
            .iter()
            .filter(|it| !it.path.contains("Drain") && !it.path.contains("Rebalance")),
    );
    let heavy = Vec::from_iter(
        methods
            .iter()
            .copied()
            .filter(|it| it.path.contains(".KV/") || it.path.ends_with("/Watch")),
    );
    let turns = methods
        .iter()
        .skip(usize::try_from(seed % CLIENTS).unwrap())
        .step_by(usize::try_from(CLIENTS).unwrap());
    let mut turns = turns.copied();
    for _ in 0..CALLS {
        let method = turns.next().unwrap_or_else(|| *random.pick(&heavy));
        let (read_bytes, stays) = (*random.pick(&[0, 100_000, 20 << 20]), random.percent(50));
        let end = Instant::now() + Duration::from_millis(200);
        if let Some(path) = method.json_paths.first().filter(|_| random.percent(50)) {
            let socket = post(server, path, &request(method, &mut random, MIB));
            socket
                .set_read_timeout(Some(Duration::from_millis(50)))
                .unwrap();
            let mut response = (&socket).take(read_bytes.into());
            while Instant::now() < end
                && response.read(&mut vec![0; 64 << 10]).is_ok_and(|it| it > 0)
            {}
            stalled.json.extend(stays.then_some(socket));
        } else {
            let call = RawCall::grpc(
                method.path,
                &encode(method.path, &request(method, &mut random, 10_000)),
            );
            let mut client = RawClient::connect(server.client_address());
            client.set_windows(read_bytes);
            client.start(&call);
            while client.exchange().is_ok() && client.open_calls() > 0 && Instant::now() < end {}
            stalled.grpc.extend(stays.then_some(client));
        }
        stalled
            .grpc
            .drain(..stalled.grpc.len().saturating_sub(STALLED_MAX));
        stalled
            .json
            .drain(..stalled.json.len().saturating_sub(STALLED_MAX));
    }
    stalled
}

#[tokio::test]
#[ignore = "takes about a minute of CPU time or more"]
async fn nightly_no_requests_exhaust_a_small_member_with_a_large_store() {
    let (server, seed) = (
        start_with(KEYS).await,
        seed_of_this_run() / CLIENTS * CLIENTS,
    );
    let _stalled = thread::scope(|scope| {
        let server = &server;
        let clients = Vec::from_iter(
            (0..CLIENTS).map(|it| scope.spawn(move || run_client(server, seed + it))),
        );
        Vec::from_iter(clients.into_iter().map(|it| it.join().unwrap()))
    });
    eventually("a put", async || put(&server, "k", "v").await).await;
    println!("the peak is {} MiB", peak_bytes(&server) / MIB);
    disk_use_returns_to_normal(&server).await;
}
