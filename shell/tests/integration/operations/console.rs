//! Who gets the console. `.ci/clients/console/` tries it in a browser.

use metastore_test_support::http_client::{get, send};
use metastore_test_support::json_client::start;

#[tokio::test]
async fn the_console_is_one_page_with_a_policy_unless_it_is_off() {
    let (server, _) = start(&[]);
    let page = send(server.client_address(), "GET /console", &[], "").await;
    let policy = page.headers["content-security-policy"].to_str().unwrap();
    assert!(
        page.status == 200 && policy.starts_with("default-src 'none'"),
        "{policy}"
    );
    for flag in ["--console=disabled", "--enable-grpc-gateway=false"] {
        let (server, _) = start(&[flag]);
        let (status, text) = get(server.client_address(), "/console").await;
        assert!(status == 404 && text.contains(&flag[..9]), "{text}");
    }
}

#[tokio::test]
async fn a_page_of_the_server_passes_cors_only_if_its_name_is_surely_the_servers() {
    let (server, _) = start(&["--cors=https://listed.example:443"]);
    for (host, origin, expected) in [
        ("127.0.0.1:1", "http://127.0.0.1:1", 200),
        ("localhost:1", "http://localhost:1", 200),
        ("localhost:1", "http://localhost:2", 403),
        ("any.example", "http://any.example", 403),
    ] {
        let headers = [("host", host), ("origin", origin)];
        let response = send(
            server.client_address(),
            "POST /v3/admin/overview",
            &headers,
            "{}",
        )
        .await;
        assert_eq!(response.status, expected, "{origin} at {host}");
    }
}
