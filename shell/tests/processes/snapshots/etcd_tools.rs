//! Exchanging snapshots between MetaStore and the real etcd, etcdctl and etcdutl.

use std::fs::File;

use metastore_core::api::command::Request;
use metastore_core::etcd_snapshot::{Export, LeaseTime};
use metastore_core::state::State;
use metastore_test_support::connection::single_threaded_runtime;
use metastore_test_support::etcd_programs::{etcd, etcdutl};
use metastore_test_support::etcdctl::json_number;
use proptest::prelude::*;

use super::*;

pub(super) const USERS: &str = "user add root:r; user grant-role root root; user add app:a; user add cert --no-password; \
    role add reader; role grant-permission reader read k --prefix; user grant-role app reader";

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_store_goes_from_etcd_and_back_under_load() {
    let (folder, mut source) = (Folder::new(), started(&etcd(), &[]));
    grant(&source, 7, 600).await;
    fill(&source, "k", 300, 5000, 7).await;
    folder.etcdctl(&source, "", USERS).await;
    for (tool, program) in [
        (program_under_test(), program_under_test()),
        (etcdutl(), etcd()),
    ] {
        fill(&source, "k", 50, 10, 7).await;
        compact(&source, hash(&source, 0).await.0 - 20).await;
        under_load(
            &source,
            || true,
            folder.etcdctl(&source, "", "put a 1; snapshot save loaded"),
        )
        .await;
        let copy = folder
            .restore(&tool, "loaded", ServerProcess::of(&program, &[]))
            .await;
        let copied = hash(&copy, 0).await;
        assert_eq!(
            (hash(&source, copied.0).await, lease(&copy, 7).await),
            (copied, (600, 300))
        );

        folder
            .etcdctl(&source, "root:r", "auth enable; snapshot save closed")
            .await;
        let closed = folder
            .restore(&tool, "closed", ServerProcess::of(&program, &[]))
            .await;
        for (user, commands) in [
            ("root:r", "auth status; user list; user get app --detail"),
            ("app:a", "get k1"),
        ] {
            assert_eq!(
                folder.etcdctl(&closed, user, commands).await,
                folder.etcdctl(&source, user, commands).await
            );
        }
        folder.fails(
            &format!(
                "snapshot save x --user app:a --endpoints {}",
                closed.client_url()
            ),
            "permission denied",
        );
        source = copy;
    }
}

fn request() -> impl Strategy<Value = Request> {
    let (key, bytes) = (
        "[a-f]{1,4}",
        prop_oneof![0..100_usize, 3990..4100_usize, 0..20_000_usize],
    );
    prop_oneof![
        40 => (key, bytes).prop_map(|(key, bytes)| Request::Put(PutRequest { key: key.into(), value: vec![1; bytes], ..Default::default() })),
        8 => key.prop_map(|key| Request::DeleteRange(DeleteRangeRequest { range_end: format!("{key}c").into(), key: key.into(), prev_kv: false })),
        8 => any::<i64>().prop_map(|id| Request::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })),
        1 => (1..900_i64).prop_map(|revision| Request::Compact(CompactionRequest { revision, physical: false })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, max_shrink_iters: 100, ..ProptestConfig::default() })]

    /// `etcdutl snapshot status` runs bbolt's own check, and hashes every key and value that bbolt reads.
    #[test]
    #[ignore = "needs etcdutl"]
    fn bbolt_reads_what_was_written(requests in prop::collection::vec(request(), 20..900)) {
        let (folder, mut state) = (Folder::new(), State::new());
        for (index, request) in (0..).zip(requests) {
            let _ = state.apply(index, &request.into());
        }
        Export::snapshot(&state.view(), LeaseTime::Full).write(&mut File::create(folder.path("db"))?)?;
        let run = |program: &Path, arguments| single_threaded_runtime().block_on(folder.run(program, arguments));
        let [ours, theirs] = [program_under_test(), etcdutl()].map(|it| run(&it, "snapshot status db -w json"));
        for field in ["hash", "revision", "totalKey", "totalSize"] {
            prop_assert_eq!(json_number(&ours, field), json_number(&theirs, field));
        }
        prop_assert_eq!(json_number(&run(&etcdutl(), "hashkv db -w json"), "hash"), u64::from(state.view().kv.hash_kv(0)?.hash));
    }
}
