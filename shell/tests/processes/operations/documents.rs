//! Runs the commands of the guides under `docs/`, and every command of etcdctl against the secure cluster of one of them.

use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use metastore_test_support::etcd_programs::etcdctl;
use metastore_test_support::server_process::{
    free_addresses, program_under_test, spawn, wait_with_timeout,
};

use super::at_root;

/// As root, by password. `etcdctl/` has `check perf`.
const COMMANDS: &str = r#"
export ETCDCTL_USER=root:change-me
fails() { ! "$@" >out 2>&1; }
prints() { timeout -s INT 3 etcdctl "${@:2}" >out || true; grep "$1" out; }
fails etcdctl --cert= --key= --dial-timeout=1s get a
lease=$(etcdctl lease grant 60 | cut -d' ' -f2)
printf '\nput t 1\n\n\n' | etcdctl txn
prints PUT watch t --rev 1
prints proposal elect e proposal
while read -r command; do etcdctl $command </dev/null; done <<EOF
put a 1 --lease $lease
get a --consistency s
lease keep-alive --once $lease
lease timetolive --keys $lease
lease list
lease revoke $lease
del t
compaction --physical 3
lock l true
endpoint health --cluster
endpoint status --cluster
endpoint hashkv --cluster
defrag --cluster
alarm list
alarm disarm
downgrade cancel
auth status
user list
user get app --detail
role list
role get app
role revoke-permission app /app/ --prefix
user revoke-role app app
role delete app
EOF
echo other | etcdctl user passwd app --interactive=false
etcdctl user delete app
fails etcdctl downgrade validate 3.6
id=$(etcdctl member add m4 --learner --peer-urls https://127.0.0.1:1 | awk '/^Member/ { print $2 }')
etcdctl member update "$id" --peer-urls https://127.0.0.1:2
fails etcdctl member promote "$id"
grep 'in sync with leader' out
etcdctl member remove "$id"
etcdctl move-leader "$(etcdctl member list | head -1 | cut -d, -f1)"
etcdctl put /from/k mirrored
timeout 3 etcdctl make-mirror "${ETCDCTL_ENDPOINTS%%,*}" --prefix /from/ --dest-prefix /to/ --dest-user "$ETCDCTL_USER" \
    --dest-cacert ca.crt --dest-cert client.crt --dest-key client.key || true
prints mirrored get /to/k
# It reads /metrics without --cacert.
SSL_CERT_FILE=ca.crt etcdctl check datascale | grep PASS
ETCDCTL_ENDPOINTS=${ETCDCTL_ENDPOINTS%%,*} etcdctl snapshot save theirs.db
metastore snapshot save ours.db
cmp ours.db theirs.db
etcdctl auth disable
"#;

/// Stands in for `cargo run`, with explicit ports so that they can be replaced.
const SERVER: &str = "
metastore --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 \
    --listen-peer-urls http://127.0.0.1:2380 2>server.log &
until grep 'ready to serve client requests' server.log; do sleep 0.1; done
export ETCDCTL_ENDPOINTS=127.0.0.1:2379
";

#[test]
#[ignore = "needs etcdctl and curl"]
fn the_commands_for_getting_started_print_what_the_page_says() {
    let page = commands("docs/getting-started.md");
    let check = "etcdctl get b | grep -x 2";
    run_script(&format!("{SERVER}{page}"), check);
}

#[test]
#[ignore = "needs openssl 3 and etcdctl"]
fn the_secure_cluster_of_the_guide_serves_every_command_of_etcdctl() {
    run_script(&commands("docs/operating/security.md"), COMMANDS);
}

#[test]
#[ignore = "needs etcd and its tools"]
fn the_commands_of_the_pages_on_migration_and_backups_work() {
    for (page, check) in [
        (
            "docs/operating/migration.md",
            "etcdctl get greeting | grep 'hello again'",
        ),
        (
            "docs/operating/conversion.md",
            "etcdctl get greeting | grep 'hello again'",
        ),
        (
            "docs/operating/backups.md",
            "etcdctl get greeting | grep hello",
        ),
    ] {
        run_script(&commands(page), check);
    }
}

#[test]
#[ignore = "needs etcd's tools, `cargo x s3` and openssl"]
fn etcd_serves_an_encrypted_backup_that_age_and_zstd_have_unpacked() {
    let etcd = "kill $member; wait; etcd --data-dir for-etcd $here 2>etcd.log &\netcdctl --dial-timeout 30s --command-timeout 30s get greeting | grep hello";
    run_script(&commands("docs/operating/backup-keys.md"), etcd);
}

/// The old site of the guide for a second site, with backups in S3. It is lost after one write.
const OLD_SITE: &str = r#"
age-keygen -o identity.txt; age-keygen -y identity.txt >recipients.txt; openssl rand -hex 32 >hmac.key
export AWS_ENDPOINT=http://127.0.0.1:3379 AWS_ACCESS_KEY_ID=backups AWS_SECRET_ACCESS_KEY=password
OLD_URL=s3://bucket/site-a NEW_URL=s3://bucket/site-b
mkdir -p s3/bucket; rclone serve s3 s3 --auth-key backups,password --addr 127.0.0.1:3379 &
metastore --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 --listen-peer-urls http://127.0.0.1:2380 \
    --backup-url $OLD_URL --backup-changes-interval 1s --backup-recipients-file recipients.txt --backup-hmac-key-file hmac.key 2>old.log &
etcdctl --endpoints 127.0.0.1:2379 put greeting hello
until metastore snapshot list $OLD_URL | grep 'to 2 '; do sleep 0.2; done
kill -9 $!
"#;

#[test]
#[ignore = "needs etcdctl, `cargo x s3` and openssl"]
fn the_second_site_of_the_guide_has_the_data_at_a_higher_revision() {
    let check =
        "etcdctl get greeting | grep hello; etcdctl get greeting -w fields | grep 1000000002";
    run_script(
        &(OLD_SITE.to_owned() + &commands("docs/operating/second-site.md")),
        check,
    );
}

/// The `sh` and `console` blocks of a page as one script, without those that call cargo.
fn commands(page: &str) -> String {
    let text = fs::read_to_string(at_root(page)).unwrap();
    let blocks = text.split("```").filter_map(|it| it.split_once('\n'));
    blocks
        .map(|(language, block)| match language {
            "sh" if !block.starts_with("cargo ") => block.to_owned(),
            "console" => block.split("$ ").skip(1).map(check_output).collect(),
            _ => String::new(),
        })
        .collect()
}

/// A script that runs the first line of `transcript`, and fails unless the other lines are what it prints. A last line
/// `^C` stands for a command that runs until it is interrupted.
fn check_output(transcript: &str) -> String {
    let (command, output) = transcript.split_once('\n').unwrap();
    let (run, output) = match output.strip_suffix("^C\n") {
        Some(output) => {
            let lines = output.lines().count();
            let wait = format!("until [ $(wc -l <printed) -ge {lines} ]; do sleep 0.1; done");
            let run = format!(": >printed; {command} >>printed & {wait}; kill $!");
            (run, output)
        }
        None => (format!("{command} >printed 2>&1 || true"), output),
    };
    // etcdctl also logs each failed call, as a line of JSON.
    format!("{run}\ndiff <(grep -v '^{{\"level\"' printed) - <<'OUTPUT'\n{output}OUTPUT\n")
}

/// Runs a script on free ports, and more commands after it.
fn run_script(script: &str, more: &str) {
    let mut script = script.to_owned();
    for (port, free) in ["2379", "2380", "3379", "3380"]
        .iter()
        .zip(free_addresses(4))
    {
        script = script.replace(&format!(":{port}"), &format!(":\"{}\"", free.port()));
    }
    let folder = tempfile::TempDir::new().unwrap();
    let log = fs::File::create(folder.path().join("log")).unwrap();
    let [ours, theirs] =
        [program_under_test(), etcdctl()].map(|it| it.with_file_name("").display().to_string());
    let tools = ["age", "zstd", "rclone"]
        .map(|it| at_root(&format!("target/{it}/bin")).display().to_string())
        .join(":");
    let mut shell = Command::new("timeout");
    shell.args([
        "170",
        "bash",
        "-exc",
        &format!("trap 'kill $(jobs -p); wait' EXIT\n{script}{more}"),
    ]);
    shell
        .env(
            "PATH",
            format!("{ours}:{theirs}:{tools}:{}", env::var("PATH").unwrap()),
        )
        .current_dir(folder.path());
    shell
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    let status = wait_with_timeout(&mut spawn(&mut shell).unwrap(), Duration::from_secs(180));
    let log = fs::read_to_string(folder.path().join("log")).unwrap();
    assert!(
        status.success(),
        "{}",
        String::from_utf8_lossy(&log.as_bytes()[log.len().saturating_sub(1000)..])
    );
}
