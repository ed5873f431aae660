//! Links that are narrow, or that can be dialled in one direction only.

use super::*;

#[test]
fn a_frame_that_takes_several_election_timeouts_arrives_on_its_first_connection() {
    let (one, proxy, mut two) = pair();
    one.send(2, bulk(0, 10));
    two.wait(TIMEOUT, |two| two.received.len() == 1);
    proxy.state.rate.store(80_000, Ordering::SeqCst);
    let messages = (1..=4).map(|number| OutboundMessage {
        to: 2,
        message: bulk(number, 60_000),
    });
    one.outbound.push(&mut messages.collect());
    let took = two.wait(2 * TIMEOUT, |two| two.received.len() == 5);
    assert!(took > 2 * ELECTION_TIMEOUT, "{took:?}");
}

#[test]
fn a_member_is_reached_although_its_url_leads_nowhere_or_to_another_member() {
    let (third, third_address) = listener();
    let mut three = TestMember::start(CLUSTER, 3, third, &[]);
    for stale in ["127.0.0.1:1".parse().expect("an address"), third_address] {
        let ((first, first_address), (second, _)) = (listener(), listener());
        let one = TestMember::start(CLUSTER, 1, first, &[member(2, stale)]);
        let mut two = TestMember::advertising(
            CLUSTER,
            member(2, stale),
            second,
            &[member(1, first_address)],
        );
        two.wait(TIMEOUT, |two| {
            one.send(2, urgent(1));
            one.send(2, bulk(2, 60_000));
            two.has(&urgent(1)) && two.has(&bulk(2, 60_000))
        });
    }
    three.send(9, urgent(1));
    three.wait(TIMEOUT, |three| three.undelivered.len() == 1);
    assert!(three.received.is_empty());
}

#[test]
fn a_tunnel_needs_the_handshake_of_the_member_that_it_leads_to() {
    let (first, address) = listener();
    let one = TestMember::start(
        CLUSTER,
        1,
        first,
        &[member(2, "127.0.0.1:1".parse().expect("an address"))],
    );
    one.outbound.set_directories(Arc::new(DirectoryCheck {
        known: [(2, 20)].into(),
    }));
    thread::sleep(ELECTION_TIMEOUT);
    local_task::on_one_thread(async {
        for ids in [
            (CLUSTER + 1, 2, 20, 1),
            (CLUSTER, 3, 30, 1),
            (CLUSTER, 2, 21, 1),
            (CLUSTER, 2, 20, 2),
            (CLUSTER, 2, 20, 1),
        ] {
            let (cluster_id, from, directory, port) = ids;
            let handshake = handshake::Handshake {
                cluster_id,
                from,
                to: 1,
                directory,
                peer_urls: vec![format!("http://127.0.0.1:{port}")],
                ..Default::default()
            };
            let opened = tunnel::open(&Dialer::default(), &url(address), &handshake).await;
            assert_eq!(opened.is_ok(), ids == (CLUSTER, 2, 20, 1), "{ids:?}");
        }
    });
}

#[test]
fn the_process_at_a_url_wins_over_one_in_a_tunnel() {
    let ((first, first_address), (second, second_address)) = (listener(), listener());
    let (proxy, others) = (Proxy::to(second_address), [member(1, first_address)]);
    proxy.cut();
    let mut one = TestMember::start(CLUSTER, 1, first, &[member(2, proxy.address)]);
    let mut copy =
        TestMember::advertising(CLUSTER, member(2, proxy.address), listener().0, &others);
    let reaches = |two: &TestMember| {
        one.send(2, urgent(1));
        two.has(&urgent(1))
    };
    copy.wait(TIMEOUT, reaches);
    let mut original = TestMember::advertising(CLUSTER, member(2, proxy.address), second, &others);
    proxy.heal();
    original.wait(3 * TIMEOUT, reaches);
    one.wait(TIMEOUT, |one| {
        copy.send(1, urgent(2));
        original.send(1, urgent(3));
        one.has(&urgent(3))
    });
    copy.wait(TIMEOUT, |copy| !copy.undelivered.is_empty());
    assert!(!one.has(&urgent(2)));
}

#[test]
fn members_that_advertise_other_urls_reach_each_other() {
    let ((first, first_address), (second, second_address)) = (listener(), listener());
    let elsewhere = "127.0.0.1:1".parse().expect("an address");
    let one = TestMember::advertising(
        CLUSTER,
        member(1, elsewhere),
        first,
        &[member(2, second_address)],
    );
    let mut two = TestMember::advertising(
        CLUSTER,
        member(2, elsewhere),
        second,
        &[member(1, first_address)],
    );
    two.wait(TIMEOUT, |two| {
        one.send(2, urgent(1));
        two.has(&urgent(1))
    });
}

#[test]
fn attempts_become_rare_during_a_long_outage() {
    let (_one, proxy, _two) = pair();
    proxy.cut();
    let attempts = || proxy.state.open.lock().expect("no panic").len() / 2;
    thread::sleep(Duration::from_secs(10));
    let before = attempts();
    thread::sleep(Duration::from_secs(2));
    assert!(
        (1..=3).contains(&(attempts() - before)),
        "{}",
        attempts() - before
    );
}
