//! Compressed, encrypted and authenticated backups.

use age::secrecy::ExposeSecret;
use metastore_proto::etcdserverpb::PutRequest;
use metastore_server::tooling::backup_names as names;
use metastore_test_support::random::Random;

use super::*;

/// Writes `NAME.key`, `NAME.pub` and `NAME.hmac`. Returns the flags with which a member uses them.
pub(super) fn make_keys(folder: &Folder, name: &str) -> [String; 2] {
    let identity = age::pq::Identity::generate();
    let write = |extension, text: &str| {
        let path = folder.path(&format!("{name}.{extension}"));
        fs::write(&path, format!("# a comment\n{text}\n")).unwrap();
        path.display().to_string()
    };
    write("key", identity.to_string().expose_secret());
    [
        format!(
            "--backup-recipients-file={}",
            write("pub", &identity.to_public().to_string())
        ),
        format!("--backup-hmac-key-file={}", write("hmac", &name.repeat(32))),
    ]
}

pub(super) const KEYS_A: &str = "--identity-file a.key --hmac-key-file a.hmac";

/// Leaves a snapshot and at least three files of changes, protected by the keys `a`.
async fn protected_backups(folder: &Folder, flag: &str) -> ServerProcess {
    let [recipients, hmac] = make_keys(folder, "a");
    let mut server = member(folder, &[CHANGES, &recipients, &hmac, flag]);
    server.start();
    wait_for_metric(&server, "metastore_backup_last_success").await;
    for key in ["secret-a", "secret-b", "secret-c"] {
        put_and_back_up(folder, &server, key).await;
    }
    server
}

#[tokio::test]
async fn backups_are_compressed_unless_that_is_turned_off_and_an_idle_member_writes_none() {
    for (flags, sizes) in [
        (&[CHANGES][..], 1..20_000),
        (
            &[CHANGES, "--backup-compression=none"],
            1_000_000..2_000_000,
        ),
    ] {
        let folder = Folder::new();
        let mut server = member(&folder, flags);
        server.start();
        fill(&server, "a", 10, 100_000, 0).await;
        put_and_back_up(&folder, &server, "b").await;
        let all = files(&folder, "*").await;
        let bytes = all
            .iter()
            .map(|it| folder.path(it).metadata().unwrap().len());
        assert!(sizes.contains(&bytes.sum::<u64>()), "{flags:?}");
        assert_eq!(
            hash(&folder.restored("b").await, 0).await,
            hash(&server, 0).await
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(files(&folder, "*").await, all);
    }
}

/// Secrets and tokens are such values. They change the layout of a zstd frame from its first bytes on.
#[tokio::test]
async fn backups_of_values_that_cannot_be_compressed_are_restored() {
    let folder = Folder::new();
    let mut server = member(&folder, &[CHANGES]);
    server.start();
    let (mut connection, mut random) = (server.connect().await, Random::seeded(1));
    for length in [30, 300, 1000, 3000, 10_000, 70_000, 300_000] {
        let value = Vec::from_iter((0..length).map(|_| random.next_u64().to_le_bytes()[0]));
        let request = PutRequest {
            key: length.to_string().into(),
            value,
            ..PutRequest::default()
        };
        connection.kv.put(request).await.unwrap();
        let list = folder.command(&program_under_test(), "snapshot list b");
        wait_for_backup(list, &server).await;
        let (url, name) = (server.client_url(), format!("{length}.zst"));
        let save = format!("snapshot save {name} --compression zstd --endpoints {url}");
        folder.metastore(&save).await;
        folder.metastore(&format!("snapshot status {name}")).await;
    }
    folder.metastore("snapshot list b --verify").await;
    assert_eq!(
        hash(&folder.restored("b").await, 0).await,
        hash(&server, 0).await
    );
}

#[tokio::test]
async fn truncated_altered_swapped_and_planted_files_are_refused() {
    let folder = Folder::new();
    let mut server = protected_backups(&folder, "--backup-compression=none").await;
    let expected = hash(&server, 0).await;
    server.kill();
    let read = |path: &String| fs::read(folder.path(path)).unwrap();
    let [.., one, two] = &files(&folder, "*.changes").await[..] else {
        panic!("too few files");
    };
    let [marker_one, marker_two] = &[one, two].map(|it| format!("{it}.verified"));
    let mut altered = read(two);
    *altered.last_mut().unwrap() ^= 1;
    let text = String::from_utf8(read(marker_two)).unwrap();
    // The length of age's header is random.
    let swapped = match read(one).len() {
        same if same == altered.len() => "its SHA-256 is not".into(),
        other => format!("it has {other} bytes"),
    };
    let (all, identity) = (KEYS_A, "--identity-file a.key");
    for (keys, edits, error) in [
        (
            all,
            vec![(two, read(two)[..3000].into())],
            "it has 3000 bytes",
        ),
        (all, vec![(two, altered.clone())], "its SHA-256 is not"),
        (all, vec![(two, read(one))], &swapped),
        (
            all,
            vec![(two, read(one)), (marker_two, read(marker_one))],
            "it was written as",
        ),
        (
            identity,
            vec![(two, read(one)), (marker_two, read(marker_one))],
            "it was written as",
        ),
        (
            all,
            vec![(marker_two, vec![])],
            "its .verified file has no HMAC",
        ),
        (
            all,
            vec![(marker_two, text.replace("true", "false").into())],
            "the HMAC in",
        ),
        (
            identity,
            vec![(two, altered), (marker_two, vec![])],
            "cannot decrypt it",
        ),
    ] {
        let before = Vec::from_iter(edits.iter().map(|it| (it.0, read(it.0))));
        let write = |(path, bytes): (&String, _)| fs::write(folder.path(path), bytes).unwrap();
        edits.into_iter().for_each(write);
        for command in ["restore b --data-dir new", "list b --verify"] {
            folder.fails(
                &format!("snapshot {command} {keys}"),
                &format!("{}: {error}", &two[2..]),
            );
        }
        assert!(!folder.path("new").exists());
        before.into_iter().for_each(write);
    }
    assert_eq!(
        hash(&folder.restored(&format!("b {all}")).await, 0).await,
        expected
    );
}

#[tokio::test]
async fn no_file_has_plain_data_and_none_passes_for_that_of_another_cluster() {
    let folder = Folder::new();
    protected_backups(&folder, "--backup-compression=none")
        .await
        .kill();
    let paths = files(&folder, "*").await;
    for path in &paths {
        let bytes = fs::read(folder.path(path)).unwrap();
        assert!(!bytes.windows(7).any(|it| it == b"secret-"), "{path}");
    }
    let cluster = paths[0].split('/').nth(1).unwrap();
    fs::rename(
        folder.path("b").join(cluster),
        folder.path("b/123456789abcdef0"),
    )
    .unwrap();
    for url in ["b", "b/123456789abcdef0"] {
        folder.fails(
            &format!("snapshot restore {url} {KEYS_A}"),
            "renamed or moved",
        );
    }
}

#[tokio::test]
async fn a_plain_series_goes_on_with_changing_keys() {
    let folder = Folder::new();
    let mut server = member(&folder, &[CHANGES]);
    server.start();
    wait_for_metric(&server, "metastore_backup_last_success").await;
    for key in ["a", "b", "c"] {
        put_and_back_up(&folder, &server, key).await;
    }
    server.stop();
    assert!(
        restore(&folder, "")
            .await
            .contains("revision 4 with 3 keys")
    );

    let ([recipients, _], _) = (make_keys(&folder, "a"), make_keys(&folder, "z"));
    let url = format!("--backup-url={}", folder.path("b").display());
    server.set_extra_flags(&[&url, CHANGES, &recipients]);
    server.start();
    put_and_back_up(&folder, &server, "d").await;
    fs::write(folder.path("a.pub"), "a typo").unwrap();
    let is_logged = async || {
        server
            .stderr()
            .contains("a.pub, line 1")
            .then_some(())
            .ok_or("no".into())
    };
    eventually("an error", is_logged).await;
    put_and_back_up(&folder, &server, "e").await;
    fs::rename(folder.path("z.pub"), folder.path("a.pub")).unwrap();
    put_and_back_up(&folder, &server, "f").await;
    put_and_back_up(&folder, &server, "g").await;
    put_and_back_up(&folder, &server, "h").await;
    server.kill();

    folder.fails("snapshot restore b", ".db: it is encrypted");
    folder.fails("snapshot restore b --identity-file a.key", ".db: no key in");
    folder.fails(
        "snapshot list b --verify --identity-file z.key",
        ": no key in",
    );
    assert!(
        restore(&folder, "--identity-file z.key")
            .await
            .contains("revision 9 with 8 keys")
    );
    assert!(
        restore(&folder, "--to-revision 3")
            .await
            .contains("with 2 keys")
    );
    let verified = folder
        .metastore("snapshot list b --verify --identity-file a.key --identity-file z.key")
        .await;
    assert_eq!(verified.matches("restores to").count(), 3, "{verified}");
    assert!(verified.contains("note: only 1 of these"), "{verified}");
}

#[tokio::test]
async fn a_bad_key_stops_the_start_and_is_not_printed() {
    let folder = Folder::new();
    make_keys(&folder, "a");
    fs::write(folder.path("short"), "password").unwrap();
    let path = |name| folder.path(name).display().to_string();
    for (flag, value, error) in [
        ("recipients", path("a.key"), "line 2: this is a private key"),
        (
            "recipients",
            path("short"),
            "line 1: this is not a public key",
        ),
        ("recipients", path("missing"), "cannot read"),
        ("recipients", "/dev/null".into(), "has no key"),
        ("recipients", String::new(), "would be ignored"),
        ("hmac-key", path("short"), "at least 32"),
        ("hmac-key", path("a.pub"), "no key of age"),
    ] {
        let server = member(&folder, &[&format!("--backup-{flag}-file={value}")]);
        for more in [Some("--check-config"), None] {
            let output = run_to_exit(server.command().args(more));
            let has = |text| output.stderr.contains(text);
            assert!(
                !output.status.success() && has(flag) && has(error),
                "{output:?}"
            );
            assert!(!has("AGE-SECRET") && !has("password") && !server.has_identity());
        }
    }
}

#[test]
fn a_key_that_would_be_ignored_is_an_error() {
    let folder = Folder::new();
    for (line, words) in [
        ("backup-recipients-file:", "@ --config-file c"),
        ("backup-recipient-file: r", "@ --config-file c"),
        ("", "@ --config-file c --backup-hmac-key-file h"),
        ("", "METASTORE_BACKUP_RECIPIENTS_FILE= @ --backup-url b"),
        ("", "ETCD_BACKUP_RECIPIENTS=r @ --backup-url b"),
    ] {
        fs::write(folder.path("c"), format!("backup-url: b\n{line}")).unwrap();
        let words = words.replace(
            '@',
            &format!("{} --check-config", program_under_test().display()),
        );
        let output = run_to_exit(&mut folder.command("env".as_ref(), &words));
        assert!(
            !output.status.success() && output.stderr.contains("would be ignored"),
            "{words}: {output:?}"
        );
    }
    fs::write(
        folder.path("c"),
        "backup-url: backup-hmac\n# backup-recipients-file: r",
    )
    .unwrap();
    let mut check = folder.command(&program_under_test(), "--config-file c --check-config");
    assert!(run_to_exit(&mut check).status.success());
}

const PLANTED: &str = "20200101T000000.000Z-1-00000000-1-00000000-0.changes{,.verified}";

/// Copies the backups to `c`, and runs a script in their only series.
async fn tamper(folder: &Folder, script: &str) {
    fs::write(
        folder.path("script"),
        format!("rm -rf c; cp -r b c; cd c/*/*/*; {script}"),
    )
    .unwrap();
    folder.run("bash".as_ref(), "-e script").await;
}

#[tokio::test]
async fn planted_names_and_missing_files_do_not_lead_to_an_older_state() {
    let folder = Folder::new();
    protected_backups(&folder, CHANGES).await.kill();

    // The second folder stands for a former member.
    let older = "mkdir -p ../../1/1; cp *.db* ../../1/1";
    for script in [
        format!("touch 0000000003-{PLANTED}"),
        format!("{older}; touch 0000000001-{PLANTED}"),
        format!("{older}; rm *.db"),
        "rm *.changes.verified".into(),
    ] {
        tamper(&folder, &script).await;
        for command in ["restore c", "list c --verify"] {
            folder.fails(
                &format!("snapshot {command} --identity-file a.key"),
                "is newer than what can be restored",
            );
        }
    }
    let output = folder
        .metastore(&format!("snapshot restore c --to-revision 1 {KEYS_A}"))
        .await;
    assert!(
        output.contains("warning: no usable file follows"),
        "{output}"
    );

    tamper(
        &folder,
        &format!("{older}; for it in *.db*; do touch 1${{it:1}}; done"),
    )
    .await;
    let output = folder
        .metastore(&format!("snapshot restore c --name n {KEYS_A}"))
        .await;
    assert!(output.contains("restored revision 4 "), "{output}");
}

#[tokio::test]
async fn a_gap_at_the_time_of_a_restore_cannot_be_hidden() {
    let folder = Folder::new();
    protected_backups(&folder, CHANGES).await.kill();
    let name = files(&folder, "0000000002-*").await.remove(0);
    let [_, cluster, member, series, name] = Vec::from_iter(name.split('/'))[..] else {
        panic!("{name}");
    };
    let time = names::time(names::parse_object(name).unwrap().file());
    let restore =
        format!("snapshot restore c --name m --series {series} --to-time {time:?} {KEYS_A}");
    let copy = format!("../../../x/{cluster}/{member}/{series}");
    let as_if_idle = "touch 0000000099-$(ls | tail -1 | cut -d- -f2-4)-99-$(ls | head -1 | cut -d- -f6-){,.verified}";
    let stand_in = "for it in 0000000003-*; do touch ${it/3/2}; done";
    for (script, error) in [
        ("rm 0000000002-*".into(), "after number 1 are missing"),
        (format!("rm 0000000002-*; {stand_in}"), "not authentic"),
        (format!("rm 0000000002-*; {as_if_idle}"), "are missing"),
        (
            format!("mkdir -p {copy}; cp *.db* {copy}; touch 0000000001-{PLANTED}"),
            "is newer",
        ),
    ] {
        tamper(&folder, &script).await;
        folder.fails(&restore, error);
    }
    tamper(
        &folder,
        "mkdir -p ../../1/1; cp * ../../1/1; rm ../../1/1/0000000002-*",
    )
    .await;
    let output = folder
        .metastore(&restore.replace(&format!("--series {series}"), ""))
        .await;
    assert!(output.contains("may have had a later state"), "{output}");
}

#[tokio::test]
async fn a_saved_snapshot_takes_the_same_keys() {
    let (folder, server) = (Folder::new(), started(&program_under_test(), &[]));
    make_keys(&folder, "a");
    fill(&server, "a", 10, 100_000, 0).await;
    folder
        .save(&server, "s --recipients-file a.pub --hmac-key-file a.hmac")
        .await;
    assert!(folder.path("s").metadata().unwrap().len() < 10_000);
    let restored = folder.restored(&format!("s {KEYS_A}")).await;
    assert_eq!(hash(&restored, 0).await, hash(&server, 0).await);
    folder.fails("snapshot status s", "s: it is encrypted");
    // Anybody can do this.
    folder.save(&server, "s --recipients-file a.pub").await;
    folder.fails(&format!("snapshot restore s {KEYS_A}"), "were written");
    fs::remove_file(folder.path("s.verified")).unwrap();
    folder.fails(
        &format!("snapshot status s {KEYS_A}"),
        "needs the .verified file",
    );
}

#[test]
fn a_file_that_declares_more_than_the_disk_holds_is_not_unpacked() {
    use std::io::Write;
    let folder = Folder::new();
    let mut encoder = zstd::Encoder::new(fs::File::create(folder.path("s")).unwrap(), 1).unwrap();
    encoder.set_pledged_src_size(Some(1 << 60)).unwrap();
    encoder
        .write_all(b"the beginning of a large snapshot")
        .and_then(|()| encoder.flush())
        .unwrap();
    folder.fails("snapshot restore s", "more than half of the free space");
}
