//! The JSON gateway and the probes, compared byte for byte. `auth.rs` sends generated requests this way, too.

use std::net::SocketAddr;

use metastore_server::methods::METHODS;
use metastore_test_support::etcd_programs::etcd;
use metastore_test_support::http_client::{post, reply, send};
use metastore_test_support::json_client::{Reply, bytes};
use metastore_test_support::server_process::ServerProcess;
use serde_json::json;

/// Responses with random numbers, times, or lists without an order. The caller compares what it can.
const VARYING: [&str; 6] = [
    "Authenticate",
    "LeaseTimeToLive",
    "LeaseLeases",
    "RoleGet",
    "Status",
    "MemberList",
];

/// Sends a request to both servers. Their statuses and texts must be equal.
pub(crate) async fn call_both(
    addresses: [SocketAddr; 2],
    tokens: [Option<&str>; 2],
    method: &str,
    body: &str,
) -> [Reply; 2] {
    let path = METHODS
        .iter()
        .find(|it| it.path.ends_with(&format!("/{method}")))
        .expect("a method")
        .json_paths[0];
    let (ours, theirs) = tokio::join!(
        post(addresses[0], path, tokens[0], body),
        post(addresses[1], path, tokens[1], body)
    );
    assert_eq!(
        ours.0, theirs.0,
        "{method} {body:.200}: {ours:?} and {theirs:?}"
    );
    // Each parser has its own words for bad JSON.
    let is_syntax_error = ours.1.contains("\"proto: ") && theirs.1.starts_with("{\"code\":3,");
    if !is_syntax_error && (ours.0 != 200 || !VARYING.contains(&method)) {
        assert_eq!(
            comparable(&ours.1),
            comparable(&theirs.1),
            "{method} {body:.200}"
        );
    }
    [reply(&ours.1), reply(&theirs.1)]
}

/// Without ids, terms, and the fields of etcd 3.5 at the end of an error. Whether etcd puts a space after a comma depends on its build.
fn comparable(text: &str) -> String {
    let mut text = text.replace(", \"", ",\"").replace(", {", ",{");
    for (added, end) in [(",\"error\":\"", "}"), (",\"grpc_code\":", "}}\n")] {
        if let Some((before, _)) = text.split_once(added) {
            text = format!("{before}{end}");
        }
    }
    for field in ["\"cluster_id\":\"", "\"member_id\":\"", "\"raft_term\":\""] {
        text = text
            .split(field)
            .map(|it| it.trim_start_matches(char::is_numeric))
            .collect::<Vec<_>>()
            .join(field);
    }
    text
}

const CALLS: &str = r#"
Put {"key":"YQ==","value":"-_8","unknown":[{}],"lease":null} and the rest
Put {"key":"Yg","value":"+/\r\n8=\r\n","prevKv":true}
Put {"key":"YQ==","prev_kv":true,"prevKv":true}
Put {"key":"!"}
Put {"key":1}
Put {"key":["YQ=="]}
Put {"key":"YQ==","prev_kv":"true"}
Put {"key":"YQ==","prev_kv":1}
Put {"key":"YQ=="
Put {"key":"YQ==",}
Put []
Put
Range {"key":"AA==","rangeEnd":"AA==","sort_order":"DESCEND","limit":"1"}
Range {"key":"AA==","range_end":"AA==","sort_order":2,"limit":1.0,"keys_only":true}
Range {"key":"AA==","range_end":"AA==","limit":"1e3","count_only":true}
Range {"key":"YQ==","sort_order":9}
Range {"key":"YQ==","revision":1e3}
Range {"key":"YQ==","limit":1.5}
Range {"key":"YQ==","limit":""}
Range {"key":"YQ==","limit":" 1"}
Range {"key":"YQ==","limit":"+1"}
Range {"key":"YQ==","limit":"01"}
Range {"key":"YQ==","limit":9223372036854775808}
Txn {"compare":[{"key":"YQ==","target":"VERSION","result":"GREATER","version":0}],"success":[{"requestTxn":{}}]}
Txn {"compare":[{"key":"YQ==","version":1,"mod_revision":2}]}
Txn {"compare":{}}
Txn {"success":[null]}
Txn {"success":[{"Request":{}}]}
LeaseGrant {"ID":-9223372036854775808,"TTL":"600"}
LeaseKeepAlive {"ID":"-9223372036854775808"}
LeaseKeepAlive {"ID":5}
LeaseGrant {"ID":7,"TTL":600}
Lock {"name":"bA==","lease":7}
Campaign {"name":"ZQ==","lease":7,"value":"dg=="}
Leader {"name":"ZQ=="}
Observe {"name":"ZQ=="}
Leader {"name":"eA=="}
DeleteRange {"key":"YQ==","prev_kv":true}
Watch {"create_request":{"key":"Yg==","range_end":"YQ==","filters":["NOPUT",1]}}
RoleAdd {"name":"<\"\\ \u00e9\u0001\n\u2028>"}
RoleList {}
Alarm {"action":"ACTIVATE","memberID":"18446744073709551615","alarm":"NOSPACE"}
Alarm {"action":"ACTIVATE","memberID":"18446744073709551615","alarm":"NOSPACE"}
Alarm {"action":"ACTIVATE"}
Alarm {"alarm":"CORRUPT"}
Alarm {"memberID":-1}
Put {"key":"Yg=="}
LeaseGrant {"ID":8,"TTL":600}
DeleteRange {"key":"eA=="}
GET /health
GET /health?exclude=NOSPACE
GET /readyz
Alarm {"action":"DEACTIVATE","alarm":"NOSPACE"}
Alarm {"action":"DEACTIVATE","memberID":"18446744073709551615","alarm":"NOSPACE"}
Alarm {"action":"ACTIVATE","memberID":1,"alarm":"CORRUPT"}
DeleteRange {"key":"Yg=="}
LeaseRevoke {"ID":7}
Compact {"revision":2}
Range {"key":"Yg=="}
GET /health
GET /livez?verbose
GET /readyz/data_corruption
GET /readyz?exclude=data_corruption&exclude=other
Alarm {"action":"DEACTIVATE","memberID":1,"alarm":"CORRUPT"}
HashKV {}
Compact {"revision":2}
Defragment {}
Downgrade {"version":"three"}
Downgrade {"action":"ENABLE","version":"3.4"}
Downgrade {"action":"CANCEL"}
Downgrade {"action":7}
GET /readyz/non_learner?verbose=0
GET /readyz/other
POST /livez
GET /v3/kv/range
POST /v3/kv/other
POST /v3beta/kv/lease/revoke
POST /v3/kv/lease/timetolive
POST /v3alpha/kv/range
OPTIONS /v3/kv/put
"#;

async fn compare_http(
    addresses: [SocketAddr; 2],
    line: &str,
    headers: &[(&str, &str)],
    body: &str,
) {
    let of = async |address| {
        let mut response = send(address, line, headers, body).await;
        let shown = [
            "content-type",
            "allow",
            "x-content-type-options",
            "access-control-allow-origin",
            "access-control-allow-headers",
        ];
        (
            response.status,
            shown.map(|it| response.headers.get(it).cloned()),
            comparable(&response.read(false).await),
        )
    };
    assert_eq!(
        of(addresses[0]).await,
        of(addresses[1]).await,
        "{line} {headers:?}"
    );
}

#[tokio::test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
async fn the_gateway_alarms_and_probes_answer_as_etcds() {
    let mut servers = [
        ServerProcess::metastore(&[]),
        ServerProcess::of(&etcd(), &[]),
    ];
    servers.iter_mut().for_each(ServerProcess::start);
    let addresses = servers.each_ref().map(ServerProcess::client_address);
    let call =
        async |method: &str, body: &str| drop(call_both(addresses, [None; 2], method, body).await);
    for line in CALLS.trim().lines() {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("GET" | "POST" | "OPTIONS", _) => compare_http(addresses, line, &[], "").await,
            (method, body) => call(method, body).await,
        }
    }
    for size in [10, 3000, 100_000, 1_600_000, 2_100_000] {
        call(
            "Put",
            &json!({"key": bytes(&size.to_string()), "value": bytes(&"v".repeat(size))})
                .to_string(),
        )
        .await;
    }
    let all = json!({"key": "AA==", "range_end": "AA==", "limit": 5});
    call("Range", &all.to_string()).await;
    call(
        "Txn",
        &json!({"success": [{"request_range": all}, {"request_range": all}]}).to_string(),
    )
    .await;
    compare_http(
        addresses,
        "POST /v3/lease/keepalive",
        &[],
        r#"{"ID":7} {"ID":8}{"ID":7}"#,
    )
    .await;
    compare_http(
        addresses,
        "POST /v3/kv/range",
        &[("grpc-timeout", "1s")],
        "",
    )
    .await;
    let events = async |address| {
        let body =
            r#"{"create_request":{"key":"YQ==","start_revision":2,"prev_kv":true,"watch_id":4}}"#;
        let (mut response, mut text) = (
            send(address, "POST /v3/watch", &[], body).await,
            String::new(),
        );
        while !text.contains("DELETE") {
            text += &response.read(true).await;
        }
        comparable(&text)
    };
    assert_eq!(events(addresses[0]).await, events(addresses[1]).await);
}
