//! Both servers give the same verdict on a certificate.

mod chain;
mod variations;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use metastore_test_support::certificates::Authority;
use metastore_test_support::etcd_programs::etcdctl;
use metastore_test_support::random::{Random, number_from_environment};
use metastore_test_support::server_process::run_to_exit;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use self::chain::{ADDRESS, Chain, HOST, INTERMEDIATE, Issued, LEAF, NAMES, der, sequence};
use super::*;
use crate::security::tls::logs_rejection;

/// A server with the certificate of `files`, which requires its clients' certificates to be issued by `trusted.crt`.
fn guarded(program: &Path, files: &Authority, flags: &[&str]) -> ServerProcess {
    let mut server = ServerProcess::of(program, &[&QUICK, flags].concat());
    let trusted = format!("--trusted-ca-file={}", files.path("trusted.crt"));
    server.use_tls(&[files.flags(), vec![trusted]].concat());
    server.start();
    server
}

fn accepts(server: &ServerProcess, files: &Authority, client: &Issued, uses_tls13: bool) -> bool {
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(files.path("ca.crt")).unwrap())
        .unwrap();
    let key = PrivateKeyDer::try_from(&client.key[..]).unwrap();
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).unwrap();
    let pair = CertifiedKey::new(
        client
            .presented
            .iter()
            .map(|it| it.clone().into())
            .collect(),
        key,
    );
    let version = if uses_tls13 {
        &rustls::version::TLS13
    } else {
        &rustls::version::TLS12
    };
    let config =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
    let connection =
        ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let socket = TcpStream::connect(server.client_address()).unwrap();
    socket.set_nodelay(true).unwrap();
    let (mut stream, mut start) = (StreamOwned::new(connection, socket), [0; 5]);
    let sent = stream.write_all(b"GET /version HTTP/1.0\r\n\r\n");
    sent.and_then(|()| stream.read_exact(&mut start)).is_ok()
}

/// Whether etcd and MetaStore accept each client.
fn verdicts(cases: &[(String, Issued)], flags: &[&str]) -> Vec<[bool; 2]> {
    let (files, mut verdicts) = (Authority::new("ca"), Vec::new());
    // The names of all CAs must fit into one message of the handshake.
    for cases in cases.chunks(500) {
        files.write(
            "trusted.crt",
            &cases.iter().map(|it| &*it.1.trusted).collect::<String>(),
        );
        let servers = both().map(|it| guarded(&it, &files, flags));
        for (number, (_, client)) in cases.iter().enumerate() {
            // MetaStore reads the file again, and parses a short one faster.
            files.write("trusted.crt", &client.trusted);
            verdicts.push(
                servers
                    .each_ref()
                    .map(|it| accepts(it, &files, client, number % 2 == 0)),
            );
        }
    }
    verdicts
}

/// Asserts that both servers accept the same clients, and returns how many that are.
fn accepted_by_both(cases: &[(String, Issued)], flags: &[&str]) -> usize {
    let verdicts = verdicts(cases, flags);
    let differences = cases
        .iter()
        .map(|it| &it.0)
        .zip(&verdicts)
        .filter(|(_, it)| it[0] != it[1]);
    assert_eq!(
        Vec::from_iter(differences),
        [],
        "etcd's verdict is the first"
    );
    verdicts.iter().filter(|it| it[0]).count()
}

/// MetaStore may be stricter about a broken encoding, but never more lenient.
#[test]
#[ignore = "needs etcd"]
fn generated_chains_with_a_changed_byte_are_accepted_only_if_etcd_accepts_them() {
    let combinable = variations::combinable();
    let mut random = Random::seeded(number_from_environment("METASTORE_TEST_SEED").unwrap_or(1));
    let cases =
        (0..number_from_environment("METASTORE_TEST_CHAINS").unwrap_or(300)).map(|number| {
            let (at, mut chain) = (random.index(2), Chain::new(number.try_into().unwrap()));
            let prefix = ["leaf:", "intermediate:"][at];
            let variation = *random.pick(&Vec::from_iter(
                combinable.iter().filter(|it| it.name.starts_with(prefix)),
            ));
            (variation.apply)(&mut chain);
            chain.at(at).damage = (random.index(1 << 20), 1 << random.index(8));
            let issued = chain.issue();
            (
                format!(
                    "{}: {}",
                    variation.name,
                    BASE64_STANDARD.encode(&issued.presented[at])
                ),
                issued,
            )
        });
    let cases: Vec<_> = cases.collect();
    let verdicts = verdicts(&cases, &[]);
    let lenient = cases
        .iter()
        .zip(&verdicts)
        .filter(|it| *it.1 == [false, true]);
    let lenient = Vec::from_iter(lenient.map(|it| &it.0.0));
    assert!(
        lenient.is_empty() && verdicts.contains(&[true, true]),
        "{lenient:#?}"
    );
}

/// `METASTORE_TEST_CHAINS` sets the number of combinations, and `METASTORE_TEST_SEED` chooses others.
#[test]
#[ignore = "needs etcd"]
fn generated_chains_get_the_same_verdict() {
    let (combinable, single) = (variations::combinable(), variations::single());
    let mut random = Random::seeded(number_from_environment("METASTORE_TEST_SEED").unwrap_or(1));
    let combinations = (0..number_from_environment("METASTORE_TEST_CHAINS").unwrap_or(150))
        .map(|_| Vec::from_iter((0..random.between(2, 4)).map(|_| random.pick(&combinable))));
    let all = combinable
        .iter()
        .chain(&single)
        .map(|it| vec![it])
        .chain(combinations);
    let cases = all.enumerate().map(|(number, variations)| {
        let mut chain = Chain::new(number);
        variations.iter().for_each(|it| (it.apply)(&mut chain));
        (
            Vec::from_iter(variations.iter().map(|it| &*it.name)).join(" + "),
            chain.issue(),
        )
    });
    let cases: Vec<_> = cases.collect();
    let accepted = accepted_by_both(&cases, &[]);
    println!("both servers accept {accepted} of {} chains", cases.len());
    assert!((cases.len() / 4..cases.len() * 3 / 4).contains(&accepted));
}

/// The same function compares the name of a peer with its certificate.
#[test]
#[ignore = "needs etcd"]
fn host_names_match_the_same_certificates() {
    let hosts = "m1.etcd *.etcd *.ETCD M1.Etcd * *.* m*.etcd m1.* *.m1.etcd etcd m1.etcd. *.etcd. pod_1.a.svc *.a.svc *.svc \
                 single *.single dotted.example *.example 10.0.0.1 *.0.0.1";
    let hosts = hosts
        .split_whitespace()
        .map(|it| (it.to_owned(), der(HOST, it.as_bytes())));
    let mapped = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 10, 0, 0, 1];
    let addresses = [&[10, 0, 0, 1][..], &[10, 0, 0, 2], &mapped]
        .map(|it| (format!("{it:?}"), der(ADDRESS, it)));
    let cases = hosts
        .chain(addresses)
        .enumerate()
        .map(|(number, (title, name))| {
            let mut chain = Chain::new(number);
            chain.at(LEAF).set(NAMES, false, &sequence(&[&name]));
            (title, chain.issue())
        });
    let allowed =
        "--client-cert-allowed-hostname=m1.etcd,pod_1.a.svc,single,dotted.example.,10.0.0.1";
    assert_eq!(accepted_by_both(&cases.collect::<Vec<_>>(), &[allowed]), 11);
}

#[tokio::test]
async fn the_log_names_the_certificate_that_is_at_fault() {
    let (files, mut chain) = (Authority::new("ca"), Chain::new(1));
    files.write("trusted.crt", &chain.issue().trusted);
    let server = guarded(&program_under_test(), &files, &[]);
    chain.at(LEAF).version = 1;
    assert!(accepts(&server, &files, &chain.issue(), true));
    chain
        .at(INTERMEDIATE)
        .set(18, true, &sequence(&[&der(HOST, b"ca")]));
    assert!(!accepts(&server, &files, &chain.issue(), true));
    logs_rejection(
        &server,
        "CN=intermediate 1 has the unsupported critical extension 2.5.29.18",
    )
    .await;
}

/// `ca NAME KEY…` makes a CA, and `leaf CA KEY…` a client certificate that it signs.
const OPENSSL: &str = r#"
    ca() { name=$1; shift; openssl req -x509 -nodes -subj /CN=$name -keyout $name.key -out $name.crt -newkey "$@"; cat $name.crt >>trusted.crt; }
    leaf() { by=$1; shift; openssl req -x509 -nodes -subj /CN=leaf -addext subjectAltName=IP:127.0.0.1 \
        -CA $by.crt -CAkey $by.key -keyout leaf.key -out leaf.crt -newkey "$@"; }
    p256='ec -pkeyopt group:P-256'
"#;

fn shell(files: &Authority, script: &str) -> (bool, String) {
    let mut command = Command::new("sh");
    let output = run_to_exit(
        command
            .args(["-ec", &format!("{OPENSSL}{script}")])
            .current_dir(files.path("")),
    );
    (output.status.success(), output.stdout + &output.stderr)
}

#[test]
#[ignore = "needs etcd and openssl 3"]
fn keys_and_signatures_get_the_same_verdict() {
    let files = Authority::new("ca");
    let cas = "ca rsa rsa:2048; ca small rsa:1024 -sha1; ca tiny rsa:768; ca ed ed25519; ca p224 ec -pkeyopt group:P-224
        ca pss rsa-pss -pkeyopt rsa_keygen_bits:1024";
    assert!(shell(&files, cas).0);
    let servers = both().map(|it| guarded(&it, &files, &[]));
    for (leaf, is_accepted) in [
        ("rsa rsa:1024", true),
        ("small $p256", true),
        ("p224 $p256", true),
        ("ed ed25519", true),
        ("rsa ec -pkeyopt group:P-521 -sha512", true),
        (
            "rsa $p256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest",
            true,
        ),
        (
            "rsa $p256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max",
            false,
        ),
        ("rsa rsa:768", false),
        ("tiny $p256", false),
        ("pss $p256", false),
        ("rsa $p256 -sha1", false),
        ("rsa $p256 -sha224", false),
        ("rsa $p256 -md5", false),
    ] {
        assert!(shell(&files, &format!("leaf {leaf}")).0, "{leaf}");
        for (server, version) in servers
            .iter()
            .flat_map(|it| [(it, "-tls1_2"), (it, "-tls1_3")])
        {
            let get = format!(
                "printf 'GET /version HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet -cipher DEFAULT@SECLEVEL=0 {version} \
                 -connect {} -cert leaf.crt -key leaf.key",
                server.client_address()
            );
            let output = shell(&files, &get).1;
            assert_eq!(
                output.contains("200 OK"),
                is_accepted,
                "{leaf} {version}: {output}"
            );
        }
    }
    assert!(servers[1].stderr().contains("fewer than 2048 bits"));
}

#[test]
#[ignore = "needs etcd and openssl 3"]
fn a_member_may_have_a_small_key_or_a_generated_certificate() {
    let files = Authority::new("ca");
    assert!(
        shell(
            &files,
            "ca rsa rsa:1024; leaf rsa rsa:1024; cp leaf.crt server.crt; cp leaf.key server.key"
        )
        .0
    );
    let put = |server: &ServerProcess, flags: &str| {
        let command = format!(
            "{} --endpoints={} {flags} put k v",
            etcdctl().display(),
            server.client_url()
        );
        assert_eq!(shell(&files, &command), (true, "OK\n".into()));
    };
    for program in both() {
        put(
            &guarded(&program, &files, &[]),
            "--cacert=rsa.crt --cert=leaf.crt --key=leaf.key",
        );
        let mut server = ServerProcess::of(&program, &QUICK);
        server.use_tls(&["--auto-tls".into(), "--peer-auto-tls".into()]);
        server.start();
        let pem = |name| {
            server
                .data_dir()
                .join(format!("fixtures/client/{name}.pem"))
                .display()
                .to_string()
        };
        put(
            &server,
            &format!("--cacert={0} --cert={0} --key={1}", pem("cert"), pem("key")),
        );
    }
}
