//! When a peer is reported to have exited.

use super::*;

fn exchange(one: &mut TestMember, two: &mut TestMember) {
    two.wait(TIMEOUT, |two| {
        one.send(2, urgent(1));
        two.has(&urgent(1))
    });
    one.wait(TIMEOUT, |one| {
        two.send(1, urgent(2));
        one.has(&urgent(2))
    });
}

fn assert_no_hint(member: &mut TestMember) {
    let began = Instant::now();
    member.wait(TIMEOUT, |_| began.elapsed() > ELECTION_TIMEOUT);
    assert_eq!(member.gone, [0_u64; 0]);
}

/// Two connected members. The first looks for the second at `address`.
fn connected(second: TcpListener, address: SocketAddr) -> (TestMember, TestMember) {
    let (first, first_address) = listener();
    let mut one = TestMember::start(CLUSTER, 1, first, &[member(2, address)]);
    let mut two = TestMember::advertising(
        CLUSTER,
        member(2, address),
        second,
        &[member(1, first_address)],
    );
    exchange(&mut one, &mut two);
    (one, two)
}

#[test]
fn an_exit_is_reported_even_if_the_listener_closes_last() {
    let (second, address) = listener();
    let lingering = second.try_clone().expect("a socket");
    let (mut one, two) = connected(second, address);
    two.peers.stop();
    thread::sleep(ELECTION_TIMEOUT / 20);
    drop(lingering);
    one.wait(TIMEOUT, |one| one.gone == [2]);
}

#[test]
fn an_address_that_has_never_led_to_the_peer_proves_nothing() {
    let (mut one, two) = connected(listener().0, "127.0.0.1:1".parse().expect("an address"));
    two.peers.stop();
    assert_no_hint(&mut one);
}

#[test]
fn a_proxy_that_accepts_and_closes_connections_proves_nothing() {
    let (second, address) = listener();
    let proxy = Proxy::to(address);
    let (mut one, two) = connected(second, proxy.address);
    two.peers.stop();
    assert_no_hint(&mut one);
}

#[test]
fn an_exit_is_not_reported_while_a_stream_of_the_peer_is_open() {
    let (second, address) = listener();
    let (mut one, two) = connected(second, address);
    let undrained = one.peers.connectivity().inbound.open(2);
    two.peers.stop();
    assert_no_hint(&mut one);
    drop(undrained);
    one.wait(TIMEOUT, |one| one.gone == [2]);
}
