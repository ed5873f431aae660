//! Auth and TLS.

mod matrix;
mod openssl;
mod rights;
mod tls;
mod tokens;

use metastore_test_support::json_client::{JsonClient, key};
use metastore_test_support::server_process::ServerProcess;
use serde_json::{Value, json};

const NO_USER: &str = "InvalidArgument: etcdserver: user name is empty";
const BAD_TOKEN: &str = "Unauthenticated: etcdserver: invalid auth token";
const OLD_TOKEN: &str = "InvalidArgument: etcdserver: revision of auth store is old";
const DENIED: &str = "PermissionDenied: etcdserver: permission denied";

/// A running server with cheap hashes, and an anonymous client.
fn start(flags: &[&str]) -> (ServerProcess, JsonClient) {
    let mut server = ServerProcess::metastore(&[&["--bcrypt-cost=4"], flags].concat());
    server.start();
    let client = JsonClient::new(&server.client_url());
    (server, client)
}

fn watch(name: &str) -> Value {
    json!({"create_request": key(name)})
}
