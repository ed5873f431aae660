//! Restarts the members one at a time while clients write. Every write must succeed by its second attempt.
//!
//! If `METASTORE_TEST_PREVIOUS` names the binary of an earlier release, from 0.4 on, the members start on that release,
//! so the restart is an upgrade.

use std::cell::Cell;
use std::time::{Duration, Instant};

use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_test_support::server_process::program_under_test;
use tokio::time::sleep;

use crate::harness::client::Client;
use crate::harness::cluster::Cluster;
use crate::harness::history::History;
use crate::harness::random;

const BETWEEN_RESTARTS: Duration = Duration::from_millis(700);
/// The least share of the usual rate during restarts.
const RATE_KEPT_MIN: f64 = 0.25;
/// The limit of a write with both attempts, unless the slowest write without restarts took more than a tenth of it.
const SLOWEST_MAX: Duration = Duration::from_secs(1);

#[tokio::test]
async fn a_rolling_restart_fails_no_write_twice() {
    let cluster = Cluster::new(3, &[]);
    if let Some(previous) = std::env::var_os("METASTORE_TEST_PREVIOUS") {
        (cluster.all()).for_each(|it| cluster.member(it).set_program(previous.clone().into()));
    }
    cluster.start(cluster.all());
    cluster.wait_for_voters().await;
    let history = History::new(cluster.endpoints(), &mut random());
    let (usual_rate, usual_slowest) = measure(&history, sleep(Duration::from_secs(1))).await;
    let restarts = async {
        for index in cluster.all() {
            sleep(BETWEEN_RESTARTS).await;
            cluster.stop(index).await;
            cluster.member(index).set_program(program_under_test());
            cluster.start([index]);
            cluster.wait_for_voters().await;
        }
        sleep(BETWEEN_RESTARTS).await;
    };
    let (rate, slowest) = measure(&history, Box::pin(restarts)).await;
    println!("with restarts: {rate:.0} writes/s, and the slowest took {slowest:?}");
    println!("without: {usual_rate:.0} writes/s, and the slowest took {usual_slowest:?}");
    // The limits are relative, since a slow or busy machine is slow without restarts, too.
    assert!(rate > usual_rate * RATE_KEPT_MIN);
    assert!(slowest < SLOWEST_MAX.max(10 * usual_slowest));
    history.check_members_agree().await;
    history.check();
}

/// Writes until `faults` has ended. Returns the writes per second, and the duration of the slowest.
async fn measure(history: &History, faults: impl Future<Output = ()>) -> (f64, Duration) {
    let (began, writes, slowest) = (Instant::now(), Cell::new(0), Cell::new(Duration::ZERO));
    let step = async |client: &mut Client<'_>| {
        let sent = Instant::now();
        write(client).await;
        writes.update(|it| it + 1);
        slowest.update(|it| it.max(sent.elapsed()));
        sleep(Duration::from_millis(2)).await;
    };
    history.under_load(6, step, faults).await;
    let rate = f64::from(writes.get()) / began.elapsed().as_secs_f64();
    (rate, slowest.get())
}

/// The second attempt goes to the next member. Neither may time out, since a member that stops finishes its requests.
async fn write(client: &mut Client<'_>) {
    let (key, mut errors) = (client.unique_value(), Vec::new());
    while errors.len() < 2 {
        match client
            .perform(Op::put(key.clone(), client.unique_value()))
            .await
        {
            Ok(ending) => return assert!(matches!(ending, Ending::Wrote(_)), "{ending}"),
            Err(error) if error.contains("timed out") => panic!("{error}"),
            Err(error) => errors.push(error),
        }
    }
    panic!("a write has failed twice: {errors:?}");
}
