//! A member whose disk confirms no write.

use super::*;

/// A batch of requests takes the place of a tick, so steady requests must not keep the timers from firing.
#[test]
fn timers_fire_while_every_request_is_rejected() {
    let mut cluster = Cluster::new(1);
    let mut member = cluster.members.remove(&1).expect("it has started");
    let timeout = member.inspect().config().request_timeout;
    for (token, waited) in [(1, Duration::ZERO), (2, timeout)] {
        let command = Request::Put(PutRequest::default()).into();
        member.handle(
            cluster.now + waited,
            client::propose(vec![Proposal { token, command }]),
        );
    }
    let errors = std::iter::from_fn(|| member.poll_output()).filter_map(|output| match output {
        Output::Response { token, result } => Some((token, result.err()?)),
        _ => None,
    });
    assert_eq!(
        Vec::from_iter(errors),
        [
            (2, RequestError::NotLeader { leader: None }),
            (1, RequestError::TimedOut)
        ]
    );
    assert_eq!(member.published().wal_stalled_for, Some(timeout));
}
