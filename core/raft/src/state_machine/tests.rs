//! Tests which proposals the state machine takes for its own.

use super::*;
use crate::outbox::Outbox;

#[test]
fn a_starting_member_builds_no_response_for_an_incarnation_with_nearby_numbers() {
    let config = MemberConfig::usual(1);
    let data = Rc::new(RefCell::new(StateMachineData::new()));
    let outbox = Rc::new(RefCell::new(Outbox::new(config.incarnation)));
    let machine = StateMachine::new(&config, data, outbox);
    let origin = |incarnation| Origin {
        member: 1,
        number: first_request_id(incarnation),
    };
    assert!(!machine.is_own_proposal(origin(config.incarnation + 1)));
    machine.data.borrow_mut().is_started = true;
    assert!(machine.is_own_proposal(origin(config.incarnation)));
}
