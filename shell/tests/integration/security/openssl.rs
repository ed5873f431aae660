//! Certificates and keys as openssl makes them, with etcd's programs on the other side.

use std::process::Command;

use metastore_test_support::certificates::Authority;
use metastore_test_support::etcd_programs::{etcd, etcdctl};
use metastore_test_support::json_client::{JsonClient, key};
use metastore_test_support::server_process::{ProcessOutput, ServerProcess, run_to_exit};

use super::tls::{logs_rejection, start};

/// `own KEY` makes a self-signed pair that is its own CA; `issue KEY` a pair of a new CA.
const FUNCTIONS: &str = r#"
    pair() { openssl req -x509 -nodes -subj /CN=server -addext subjectAltName=IP:127.0.0.1 \
        -keyout server.key -out server.crt -newkey "$@"; }
    own() { pair "$@"; cp server.crt ca.crt; }
    ca() { openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=ca -keyout ca.key -out ca.crt; }
    issue() { ca; pair "$@" -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE; }
    convert() { openssl pkey -in server.key -out new "$@"; mv new server.key; }
"#;

fn try_shell(files: &Authority, script: &str) -> ProcessOutput {
    run_to_exit(
        Command::new("sh")
            .args(["-ec", &format!("{FUNCTIONS}{script}")])
            .current_dir(files.path("")),
    )
}

fn shell(files: &Authority, script: &str) -> String {
    let output = try_shell(files, script);
    assert!(output.status.success(), "{script}: {output:?}");
    output.stdout
}

fn s_client(server: &ServerProcess, options: &str) -> String {
    format!(
        "openssl s_client -connect {} -CAfile ca.crt -cert server.crt -key server.key {options}",
        server.client_address()
    )
}

#[test]
#[ignore = "needs openssl 3 and etcdctl"]
fn the_certificates_that_people_have_work_on_both_ends() {
    for script in [
        // As kubeadm and cfssl make them.
        "issue rsa:2048 -addext extendedKeyUsage=serverAuth,clientAuth \
            -addext keyUsage=critical,digitalSignature,keyEncipherment; convert -traditional",
        "issue ec -pkeyopt group:P-256; convert -traditional",
        "own rsa:2048",
        "own ec -pkeyopt group:P-521 -sha512",
        "issue ed25519",
        "issue ec -pkeyopt group:P-384 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest",
        "issue ed25519 -set_serial 0; cat ca.crt server.key >>server.crt; sed -i 's/$/\\r/' server.crt",
        "ca; pair ed25519 -subj /CN=mid -CA ca.crt -CAkey ca.key; mv server.crt mid.crt; mv server.key mid.key
            pair ed25519 -CA mid.crt -CAkey mid.key -addext basicConstraints=CA:FALSE; cat mid.crt >>server.crt",
    ] {
        let files = Authority::new("ca");
        shell(&files, script);
        let server = start(&files, &[]);
        let (program, url) = (etcdctl().display().to_string(), server.client_url());
        let put = format!("'{program}' --endpoints {url} --cacert ca.crt --cert server.crt --key server.key put k v");
        assert_eq!(try_shell(&files, &put).stdout, "OK\n", "{script}");
    }
}

#[test]
#[ignore = "needs openssl 3"]
fn files_that_cannot_work_stop_the_start_with_the_remedy() {
    for (script, remedy) in [
        ("issue rsa:1024", "not RSA of 2048"),
        ("convert -aes128 -passout pass:1234", "openssl pkey"),
        (
            "convert -traditional -aes128 -passout pass:1234",
            "openssl pkey",
        ),
        (
            "cat ca.crt server.crt >new; mv new server.crt",
            "put its CAs after it",
        ),
        (
            "openssl x509 -in ca.crt -outform der -out new; mv new ca.crt",
            "openssl x509",
        ),
        (
            "issue ed25519 -addext extendedKeyUsage=clientAuth",
            "serverAuth; issue a new one: openssl req",
        ),
        (
            "issue ed25519 -addext extendedKeyUsage=serverAuth",
            "clientAuth; issue a new one: openssl req",
        ),
        ("rm server.key", "--key-file: cannot read"),
        // From version 3.2 on, openssl has to be asked for it.
        (
            "old='openssl req -x509 -config /dev/null -key server.key -subj /CN=old -out server.crt'; $old -x509v1 || $old",
            "version 3; issue a new one: openssl req",
        ),
    ] {
        let files = Authority::new("ca");
        shell(&files, script);
        let mut server = ServerProcess::metastore(&[]);
        server.use_tls(&files.flags());
        let stderr = server.run_to_error().stderr;
        assert!(stderr.contains(remedy), "{script}: {stderr}");
    }
}

#[tokio::test]
#[ignore = "needs openssl 3"]
async fn s_client_shows_the_new_certificate_while_an_old_connection_goes_on() {
    let files = Authority::new("ca");
    let server = start(&files, &[]);
    let open = JsonClient::with_tls(&server.client_url(), files.client("server"));
    open.ok("Put", key("k")).await;
    assert!(!shell(&files, &s_client(&server, "")).contains("renewed"));
    shell(&files, "issue ed25519 -subj /CN=renewed");
    assert!(shell(&files, &s_client(&server, "")).contains("renewed"));
    open.ok("Put", key("k")).await;
    for alpn in ["-quiet", "-quiet -alpn http/1.1"] {
        let health = format!(
            "printf 'GET /health HTTP/1.0\\r\\n\\r\\n' | {}",
            s_client(&server, alpn)
        );
        assert!(shell(&files, &health).contains(r#""health":"true""#));
    }
}

#[tokio::test]
#[ignore = "needs openssl 3"]
async fn versions_and_cipher_suites_are_obeyed() {
    let files = Authority::new("ca");
    let suites =
        "--cipher-suites=TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_AES_128_CBC_SHA";
    for (flag, accepted, rejected) in [
        ("--tls-min-version=TLS1.3", "-tls1_3", "-tls1_2"),
        ("--tls-max-version=TLS1.2", "-tls1_2", "-tls1_3"),
        (suites, "-tls1_2 -cipher CHACHA20", "-tls1_2 -cipher AESGCM"),
    ] {
        let server = start(&files, &[flag.into()]);
        shell(&files, &s_client(&server, accepted));
        assert!(
            !try_shell(&files, &s_client(&server, rejected))
                .status
                .success()
        );
        logs_rejection(&server, "no common version or cipher").await;
    }
}

#[tokio::test]
#[ignore = "needs openssl 3 and a real etcd"]
async fn etcd_and_this_server_accept_each_others_jwts() {
    for (methods, script) in [
        ("HS256 HS384 HS512 RS256 RS384 PS256", "own rsa:2048"),
        ("RS512 PS384 PS512", "own rsa:2048; convert -traditional"),
        ("ES256", "convert -traditional"),
        ("ES384", "own ec -pkeyopt group:P-384"),
        ("ES512", "own ec -pkeyopt group:P-521"),
        ("EdDSA", "own ed25519"),
    ] {
        let files = Authority::new("ca");
        shell(
            &files,
            &format!("{script}; openssl pkey -in server.key -pubout -out public"),
        );
        for method in methods.split(' ') {
            let flag = format!(
                "--auth-token=jwt,sign-method={method},priv-key={},pub-key={}",
                files.path("server.key"),
                files.path("public")
            );
            let mut reference = ServerProcess::of(
                &etcd(),
                &[
                    &flag,
                    "--bcrypt-cost=4",
                    "--heartbeat-interval=10",
                    "--election-timeout=100",
                ],
            );
            reference.start();
            let (_server, ours) = super::start(&[&flag]);
            let (ours, theirs) = (
                ours.enable_auth().await,
                JsonClient::new(&reference.client_url()).enable_auth().await,
            );
            ours.with_token(theirs.token.as_deref())
                .ok("Range", key(method))
                .await;
            theirs
                .with_token(ours.token.as_deref())
                .ok("Range", key(method))
                .await;
        }
    }
}
