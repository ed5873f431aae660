//! Tests of what a call holds, and of when it waits.

use std::pin::pin;

use futures_util::poll;
use tokio::time::timeout;

use super::*;
use crate::overload::{Budgets, LoadLimits};

const LIMITS: LoadLimits = LoadLimits {
    calls: 8,
    streams: 200,
    request_bytes: 1 << 20,
    response_bytes: 1 << 20,
    request_timeout: Duration::from_millis(5),
};

fn budgets() -> Budgets {
    Budgets::new(LIMITS)
}

pub(super) fn connection() -> Arc<ConnectionLoad> {
    ConnectionLoad::new(&budgets(), None)
}

pub(super) fn unary(connection: &Arc<ConnectionLoad>) -> Arc<Call> {
    Call::new(connection, Pool::Users, CallKind::Unary, 0, None).expect("capacity")
}

#[test]
fn a_call_releases_all_that_it_holds_also_if_it_is_rejected() {
    let connection = connection();
    assert!(Call::new(&connection, Pool::Users, CallKind::Unary, 600_000, None).is_err());
    let (first, second) = (unary(&connection), unary(&connection));
    assert_eq!(first.reserve_request(400_000), Ok(()));
    assert_eq!(second.reserve_request(400_000), Err(Overloaded));
    assert_eq!(first.reserve_response(usize::MAX), Ok(()));
    drop(Unsent::new(Arc::clone(&second), 100_000));
    drop((first, second));
    assert_eq!(held(&connection, Pool::Users), [0; 3]);
}

#[test]
fn the_largest_response_still_fits_when_the_budgets_have_shrunk() {
    let budgets = budgets();
    let connection = ConnectionLoad::new(&budgets, None);
    budgets.resize(LoadLimits {
        response_bytes: 200_000,
        ..LIMITS
    });
    assert_eq!(unary(&connection).reserve_response(usize::MAX), Ok(()));
}

fn held(connection: &ConnectionLoad, pool: Pool) -> [usize; 3] {
    let shares = connection.shares(pool);
    [&shares.calls, &shares.request_bytes, &shares.response_bytes].map(Share::held)
}

#[test]
fn a_call_moves_to_other_budgets_with_all_that_it_holds_or_not_at_all() {
    let connection = connection();
    let both = || [Pool::Users, Pool::Anonymous].map(|pool| held(&connection, pool));
    let [first, second] = [(); 2].map(|()| unary(&connection));
    assert_eq!(first.reserve_request(FREE_BYTES + 400_000), Ok(()));
    assert_eq!(first.move_to(Pool::Anonymous, None), Ok(()));
    assert_eq!(second.reserve_request(FREE_BYTES + 300_000), Ok(()));
    assert_eq!(second.move_to(Pool::Anonymous, None), Err(Overloaded));
    assert_eq!(both(), [[1, 300_000, 0], [1, 400_000, 0]]);
    drop((first, second));
    assert_eq!(both(), [[0; 3]; 2]);
}

#[tokio::test]
async fn a_chunk_waits_for_its_memory_but_not_forever() {
    let call = Call::new(&connection(), Pool::Users, CallKind::Watch, 0, None).expect("capacity");
    let largest = || Unsent::wait_for_capacity(&call, usize::MAX);
    let held = [largest().await, largest().await].map(|it| it.expect("half of the budget"));
    assert!(largest().await.is_err());
    let mut waiting = pin!(largest());
    assert!(poll!(&mut waiting).is_pending());
    drop(held);
    assert!(waiting.await.is_ok());
    assert_eq!(call.shares().response_bytes.held(), 0);
}

#[tokio::test]
async fn a_stream_is_not_held_back_while_it_has_memory_for_its_next_chunk() {
    let call = Call::new(&connection(), Pool::Users, CallKind::Watch, 0, None).expect("capacity");
    let reservation = Unsent::wait_for_capacity(&call, usize::MAX).await;
    let _unread = [(); 3].map(|()| Unsent::new(Arc::clone(&call), usize::MAX));
    assert!(call.may_produce());
    drop(reservation);
    assert!(!call.may_produce());
}

#[test]
fn a_write_whose_cost_has_grown_much_queues_again() {
    let connection = connection();
    let (first, second) = (unary(&connection), unary(&connection));
    assert!(first.try_write_permit(1) && second.try_write_permit(1));
    assert!(!first.try_write_permit(usize::MAX));
    drop(second);
    assert!(first.try_write_permit(usize::MAX));
    assert!(!unary(&connection).try_write_permit(1));
}

#[test]
fn watches_take_nothing_from_puts_and_do_not_stop_keep_alives() {
    let connection = connection();
    let [watch, keep_alive] = [CallKind::Watch, CallKind::KeepAlive]
        .map(|kind| Call::new(&connection, Pool::Users, kind, 0, None).expect("capacity"));
    assert_eq!(watch.reserve_request(1 << 20), Ok(()));
    assert_eq!(
        (
            watch.shares().streams.held(),
            watch.shares().request_bytes.held()
        ),
        (66, 0)
    );
    let _unread = [(); 3].map(|()| Unsent::new(Arc::clone(&watch), 200_000));
    assert!(!watch.may_produce() && keep_alive.may_produce());
    let _unread = Unsent::new(Arc::clone(&keep_alive), 1);
    assert!(!keep_alive.may_produce());
}

#[tokio::test]
async fn a_connection_stalls_only_while_a_unary_response_makes_no_progress() {
    let connection = connection();
    let mut stalled = pin!(connection.stalled());
    let stream = Call::new(&connection, Pool::Users, CallKind::Watch, 0, None).expect("capacity");
    let _paused = Unsent::new(stream, 1);
    assert!(
        timeout(Duration::from_millis(100), &mut stalled)
            .await
            .is_err()
    );
    let mut response = Unsent::new(unary(&connection), 1);
    for _ in 0..10 {
        response.advanced();
        tokio::time::sleep(Duration::from_millis(7)).await;
        assert!(poll!(&mut stalled).is_pending());
    }
    assert!(timeout(Duration::from_secs(20), stalled).await.is_ok());
}

#[tokio::test]
async fn a_paused_stream_stalls_its_connection_only_while_another_connection_lacks_its_memory() {
    let budgets = budgets();
    let [first, second, small, waiting] = [(); 4].map(|()| {
        let connection = ConnectionLoad::new(&budgets, None);
        Call::new(&connection, Pool::Users, CallKind::Watch, 0, None).expect("capacity")
    });
    let _paused = [&first, &first, &second].map(|it| Unsent::new(Arc::clone(it), usize::MAX));
    let _little = Unsent::new(Arc::clone(&small), 1);
    let stalls = async |call: &Call, asking: &Arc<Call>| {
        let stalled = timeout(Duration::from_millis(200), call.connection.stalled());
        let ask = async {
            loop {
                assert!(Unsent::wait_for_capacity(asking, usize::MAX).await.is_err());
            }
        };
        tokio::select! { stalled = stalled => stalled.is_ok(), never = ask => never }
    };
    assert!(!stalls(&first, &first).await);
    assert!(!stalls(&small, &waiting).await);
    assert!(stalls(&first, &waiting).await);
}
