//! Access control for the console. `shell/tests/clients/console/` tests the console itself in a browser.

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

#[tokio::test]
async fn by_default_other_origins_may_call_the_gateway_but_not_the_admin_service_or_the_console() {
    let (server, _) = start(&[]);
    let (own, other) = ("http://localhost", "https://other.example");
    for (line, origin, status, is_readable) in [
        ("POST /v3/maintenance/status", other, 200, true),
        ("POST /v3/admin/overview", own, 200, false),
        ("POST /v3/admin/overview", other, 403, false),
        ("POST /v3beta/admin/drain", "null", 403, false),
        ("OPTIONS /v3/admin/overview", other, 200, false),
        ("GET /console", other, 403, false),
    ] {
        let response = send(server.client_address(), line, &[("origin", origin)], "").await;
        let allows = response.headers.contains_key("access-control-allow-origin");
        assert_eq!(
            (response.status, allows),
            (status, is_readable),
            "{line} from {origin}"
        );
    }
}
