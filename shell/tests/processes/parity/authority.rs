//! The `:authority` of a gRPC call is ignored, however it is encoded.

use std::collections::VecDeque;

use metastore_proto::etcdserverpb::StatusRequest;
use metastore_test_support::eventually::eventually;
use metastore_test_support::random::{Random, seed_of_this_run};
use metastore_test_support::raw_client::{RawCall, RawClient};

use super::*;

const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const VALID: [&str; 3] = ["localhost", "127.0.0.1:2379", "[::1]:2379"];
const INVALID: [&str; 8] = [
    "",
    "127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379",
    "[::1]:2379,[::1]:22379",
    "%2Frun%2Fetcd.sock",
    "/run/etcd.sock",
    "etcd-endpoints://0xc0001/m1:2379",
    "two words",
    "bücher:2379",
];

/// An HPACK encoder (RFC 7541) that chooses among all representations at random.
struct Encoder {
    random: Random,
    table: VecDeque<(String, String)>,
    table_bytes: usize,
}

impl Encoder {
    fn new(seed: u64) -> Self {
        Self {
            random: Random::seeded(seed),
            table: VecDeque::new(),
            table_bytes: 4096,
        }
    }

    fn block(&mut self, fields: &[(&str, &str)]) -> Vec<u8> {
        let mut out = Vec::new();
        if self.random.percent(5) {
            self.table_bytes = *self.random.pick(&[0, 300, 4096, 4096]);
            integer(&mut out, 0x20, 5, self.table_bytes);
            self.evict();
        }
        fields
            .iter()
            .for_each(|(name, value)| self.field(&mut out, name, value));
        out
    }

    fn field(&mut self, out: &mut Vec<u8>, name: &str, value: &str) {
        let fixed = [
            (1, ":authority"),
            (2, ":method"),
            (4, ":path"),
            (31, "content-type"),
        ];
        let fixed = fixed
            .into_iter()
            .map(|(index, name)| (index, name, (index == 1).then_some("")));
        let dynamic = (62..)
            .zip(&self.table)
            .map(|(index, it)| (index, &*it.0, Some(&*it.1)));
        let named: Vec<_> = fixed.chain(dynamic).filter(|it| it.1 == name).collect();
        if let Some(same) = named.iter().rfind(|it| it.2 == Some(value))
            && self.random.percent(80)
        {
            return integer(out, 0x80, 7, same.0);
        }
        let index = named
            .get(self.random.index(named.len() + 1))
            .map_or(0, |it| it.0);
        let (flags, bits) = *self.random.pick(&[(0x40, 6), (0x40, 6), (0, 4), (0x10, 4)]);
        integer(out, flags, bits, index);
        for text in [name, value].into_iter().skip((index > 0).into()) {
            integer(out, 0, 7, text.len());
            out.extend(text.bytes());
        }
        if flags == 0x40 {
            self.table.push_front((name.into(), value.into()));
            self.evict();
        }
    }

    fn evict(&mut self) {
        while self
            .table
            .iter()
            .map(|it| 32 + it.0.len() + it.1.len())
            .sum::<usize>()
            > self.table_bytes
        {
            self.table.pop_back();
        }
    }
}

fn integer(out: &mut Vec<u8>, flags: u8, prefix_bits: u8, value: usize) {
    let mask = (1 << prefix_bits) - 1;
    out.push(flags | u8::try_from(value.min(mask)).unwrap());
    let mut rest = value.checked_sub(mask);
    while let Some(now) = rest {
        rest = Some(now >> 7).filter(|it| *it > 0);
        out.push(u8::try_from(now & 0x7f).unwrap() | if rest.is_some() { 0x80 } else { 0 });
    }
}

/// Sends a request, and returns whether its response has a body.
fn is_served(client: &mut RawClient, headers: Vec<u8>) -> bool {
    let before = client.served.len();
    client.start(&RawCall::grpc(STATUS, &StatusRequest {}).with_headers(headers));
    client.run_until(|it| it.open_calls() == 0);
    client.served.len() > before
}

fn connect(server: &ServerProcess) -> RawClient {
    let mut client = RawClient::connect(server.client_address());
    client.open_windows();
    client
}

/// A wrong entry of the table would show as a call to the wrong one of two methods, or as a reset.
fn any_authority_is_served_by(program: &Path) {
    let (server, seed) = (started(program, &[]), seed_of_this_run());
    for seed in seed..seed + 12 {
        let (mut client, mut encoder) = (connect(&server), Encoder::new(seed));
        let mut random = Random::seeded(!seed);
        let valid_calls = *random.pick(&[0, 3, 30]);
        for call in 0..60 {
            let is_valid = call < valid_calls || random.percent(40);
            let authority = *random.pick(if is_valid { &VALID } else { &INVALID[..] });
            let path = *random.pick(&[STATUS, STATUS, "/etcdserverpb.Maintenance/Nothing"]);
            let filler = "f".repeat(*random.pick(&[0, 1, 200, 201, 1500, 5000]));
            let mut fields = vec![(":method", "POST"), (":scheme", "http"), (":path", path)];
            fields.insert(random.index(4), (":authority", authority));
            fields.extend([("filler", &*filler), ("content-type", "application/grpc")]);
            let served = is_served(&mut client, encoder.block(&fields));
            assert_eq!(
                served,
                path == STATUS,
                "seed {seed}, call {call}: {authority:?}"
            );
        }
    }
}

#[test]
fn any_authority_is_served() {
    any_authority_is_served_by(&program_under_test());
}

#[test]
#[ignore = "needs etcd"]
fn etcd_serves_any_authority_too() {
    any_authority_is_served_by(&etcd());
}

#[tokio::test]
async fn the_host_whitelist_still_holds_for_http_and_violations_of_http2_are_logged() {
    let mut server = ServerProcess::metastore(&["--host-whitelist=localhost"]);
    server.spawn();
    server.wait_until_ready();
    let (mut client, mut encoder) = (connect(&server), Encoder::new(1));
    let mut put = |key: &str, authority, last| {
        let line = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/v3/kv/put"),
        ];
        let headers = encoder.block(&[&line[..], &[(":authority", authority), last]].concat());
        let body = format!(r#"{{"key":"{key}"}}"#).into_bytes();
        client.start(&RawCall::health().with_headers(headers).with_body(body));
        client.run_until(|it| it.open_calls() == 0);
    };
    for authority in ["", "localhost:1,localhost:2", "other"] {
        put("YQ==", authority, ("host", "localhost"));
    }
    put("Yg==", "localhost:2379", ("accept", "*/*"));
    for _ in 0..3 {
        put("Yw==", "localhost", ("connection", "close"));
    }
    let all = serde_json::json!({"key": "AA==", "range_end": "AA=="});
    let range = metastore_test_support::json_client::JsonClient::new(&server.client_url());
    let stored = range.ok("Range", all).await;
    assert_eq!(
        (&stored["count"], &stored["kvs"][0]["key"]),
        (&"1".into(), &"Yg==".into())
    );

    // A DATA frame needs a stream.
    client.frame(0, 0, 0, &[]);
    client.write().unwrap();
    for message in [
        "rejected request on client endpoint",
        "rejected connection on client endpoint",
    ] {
        let is_it =
            |line: &&str| line.contains(message) && line.contains(r#""remote-addr":"127.0.0.1:"#);
        let lines = async || {
            Some(server.stderr().lines().filter(is_it).count())
                .filter(|it| *it > 0)
                .ok_or(server.stderr())
        };
        assert_eq!(eventually(message, lines).await, 1);
    }
}
