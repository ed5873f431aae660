//! Backups to `rclone serve s3`, which checks signatures and answers requests for ranges with status 200.

use std::io::{self, Read};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Child;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use super::encryption::{KEYS_A, make_keys};
use super::*;

const KEYS: &str = "AWS_ACCESS_KEY_ID=backups AWS_SECRET_ACCESS_KEY=password";
const URL: &str = "--backup-url=s3://bucket/a/prefix";

struct S3(Child, SocketAddr);

impl S3 {
    async fn start(folder: &Folder, flags: &str) -> Self {
        let address = free_addresses(1)[0];
        fs::create_dir_all(folder.path("s3/bucket")).unwrap();
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/rclone/bin/rclone");
        let mut command = folder.command(
            &program,
            &format!("serve s3 s3 --auth-key backups,password --addr {address} {flags}"),
        );
        kill_with_parent_thread(command.stderr(Stdio::null()));
        let child = spawn(&mut command).expect("the S3 server");
        eventually("S3", async || {
            TcpStream::connect(address).map_err(|it| it.to_string())
        })
        .await;
        Self(child, address)
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

/// Writes a script that runs MetaStore with these variables, on a machine without CA certificates.
async fn metastore_with(folder: &Folder, name: &str, variables: &str) -> std::path::PathBuf {
    let variables = format!("SSL_CERT_FILE=/dev/null SSL_CERT_DIR=/nowhere {variables}");
    let script = format!(
        "#!/bin/sh\nexec env {variables} {:?} \"$@\"",
        program_under_test()
    );
    fs::write(folder.path("script"), script).unwrap();
    // A file that this process has written cannot be executed while another test forks.
    folder
        .run("install".as_ref(), &format!("script {name}"))
        .await;
    folder.path(name)
}

/// Starts a member whose first backup needs three parts.
async fn large_member(folder: &Folder, program: &Path) -> ServerProcess {
    let mut server = started(program, &[]);
    fill(&server, "large", 12, 1 << 20, 0).await;
    server.stop();
    let [recipients, hmac] = &make_keys(folder, "a");
    server.set_extra_flags(&[URL, CHANGES, "--backup-compression=none", recipients, hmac]);
    server.start();
    server
}

#[tokio::test]
#[ignore = "needs `cargo x s3` and openssl 3"]
async fn a_backup_goes_to_s3_in_parts_and_comes_back() {
    let folder = Folder::new();
    let request = "req -x509 -nodes -newkey ec -pkeyopt group:P-256 -subj /CN=s3 -addext subjectAltName=IP:127.0.0.1";
    folder
        .run(
            "openssl".as_ref(),
            &format!("{request} -keyout s3.key -out s3.crt"),
        )
        .await;
    let s3 = S3::start(&folder, "--cert s3.crt --key s3.key").await;
    let untrusting = format!("AWS_ENDPOINT=https://{} {KEYS}", s3.1);
    let variables = format!(
        "{untrusting} AWS_CA_BUNDLE={}",
        folder.path("s3.crt").display()
    );
    let metastore = metastore_with(&folder, "metastore", &variables).await;

    let server = large_member(&folder, &metastore).await;
    wait_for_metric(&server, "metastore_backup_last_success").await;
    fill(&server, "small", 10, 1, 0).await;
    wait_for_backup(
        folder.command(&metastore, "snapshot list s3://bucket"),
        &server,
    )
    .await;
    let restored = folder
        .restore(
            &metastore,
            &format!("s3://bucket/a/prefix {KEYS_A}"),
            ServerProcess::metastore(&[]),
        )
        .await;
    assert_eq!(hash(&restored, 0).await, hash(&server, 0).await);

    let wrong = metastore_with(
        &folder,
        "wrong",
        &format!("{variables} AWS_SECRET_ACCESS_KEY=wrong"),
    )
    .await;
    let output = run_to_exit(&mut folder.command(&wrong, "snapshot list s3://bucket"));
    assert!(
        output.stderr.contains("SignatureDoesNotMatch"),
        "{output:?}"
    );
}

/// Forwards connections, and closes one if `passes` refuses the bytes that its client has sent.
fn proxy(to: SocketAddr, passes: impl Fn(&[u8]) -> bool + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let forward = move |mut client: TcpStream| {
        let (mut server, passes) = (TcpStream::connect(to)?, passes.clone());
        let (mut from_server, mut to_client) = (server.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || io::copy(&mut from_server, &mut to_client));
        std::thread::spawn(move || {
            let mut buffer = [0; 1 << 16];
            while let Ok(count @ 1..) = client.read(&mut buffer)
                && passes(&buffer[..count])
                && io::Write::write_all(&mut server, &buffer[..count]).is_ok()
            {}
            let _ = (
                client.shutdown(Shutdown::Both),
                server.shutdown(Shutdown::Both),
            );
        });
        io::Result::Ok(())
    };
    std::thread::spawn(move || listener.incoming().try_for_each(|it| forward(it?)));
    address
}

#[tokio::test]
#[ignore = "needs `cargo x s3` and curl"]
async fn an_upload_that_an_outage_has_interrupted_is_aborted_even_after_a_restart() {
    let (folder, budget) = (Folder::new(), Arc::new(AtomicI64::new(7 << 20)));
    let s3 = S3::start(&folder, "").await;
    let left = Arc::clone(&budget);
    let proxy = proxy(s3.1, move |bytes| {
        left.fetch_sub(bytes.len().try_into().unwrap(), Ordering::Relaxed) > 0
    });
    let metastore = metastore_with(
        &folder,
        "metastore",
        &format!("AWS_ENDPOINT=http://{proxy} {KEYS}"),
    )
    .await;
    let list = format!(
        "--fail --aws-sigv4 aws:amz:us-east-1:s3 --user backups:password -H x-amz-content-sha256:UNSIGNED-PAYLOAD http://{}/bucket?uploads=",
        s3.1
    );
    let uploads = async || {
        folder
            .run("curl".as_ref(), &list)
            .await
            .matches("<Upload>")
            .count()
    };

    let mut server = large_member(&folder, &metastore).await;
    let is_down = async || {
        (budget.load(Ordering::Relaxed) < 0)
            .then_some(())
            .ok_or_else(|| server.stderr())
    };
    eventually("the outage", is_down).await;
    server.kill();
    assert_eq!(uploads().await, 1);
    budget.store(i64::MAX, Ordering::Relaxed);
    server.start();
    wait_for_metric(&server, "metastore_backup_last_success").await;
    assert_eq!(uploads().await, 0);
}

#[tokio::test]
#[ignore = "needs `cargo x s3`"]
async fn every_new_object_asks_for_server_side_encryption() {
    let (folder, sent) = (Folder::new(), Arc::new(Mutex::new(Vec::<u8>::new())));
    let (s3, record) = (S3::start(&folder, "").await, Arc::clone(&sent));
    let proxy = proxy(s3.1, move |bytes| {
        record.lock().unwrap().extend(bytes);
        true
    });
    let variables = format!(
        "AWS_ENDPOINT=http://{proxy} {KEYS} AWS_SERVER_SIDE_ENCRYPTION=aws:kms AWS_SSE_KMS_KEY_ID=ours"
    );
    let server = large_member(
        &folder,
        &metastore_with(&folder, "metastore", &variables).await,
    )
    .await;
    wait_for_metric(&server, "metastore_backup_last_success").await;
    let sent = String::from_utf8_lossy(&sent.lock().unwrap()).into_owned();
    for request in [".db?uploads", ".db.verified HTTP"] {
        let (headers, _) = sent[sent.find(request).unwrap()..]
            .split_once("\r\n\r\n")
            .unwrap();
        for header in [": aws:kms", "-aws-kms-key-id: ours"] {
            assert!(
                headers.contains(&format!("x-amz-server-side-encryption{header}")),
                "{headers}"
            );
        }
    }
}
