//! Tests that the list of injected faults is complete and matches its documentation.

use std::collections::BTreeSet;

use super::InjectedFault;
use crate::runner::child::NO_RESULT;

#[test]
fn every_injected_fault_is_found_by_its_name() {
    for injection in InjectedFault::ALL {
        assert_eq!(
            InjectedFault::named(injection.name),
            Some(injection.injected_fault)
        );
        assert_eq!(injection.injected_fault.name(), injection.name);
        assert!((1..=200).contains(&injection.seeds));
    }
    assert_eq!(InjectedFault::named("weeds"), None);
}

#[test]
fn every_injected_fault_has_its_row_in_the_readme() {
    let readme = include_str!("../../../checkers/README.md").lines();
    let table = readme.skip_while(|line| !line.starts_with("| injected |"));
    let rows = table.skip(2).take_while(|line| line.starts_with("| "));
    assert_eq!(rows.count(), InjectedFault::ALL.len());
}

#[test]
fn every_injected_fault_has_a_checker() {
    for injection in InjectedFault::ALL {
        assert!(!injection.checkers.is_empty(), "{}", injection.name);
        // An assertion is no checker, and a run without a result proves nothing.
        let by_nobody = ["invariant", NO_RESULT];
        assert!(by_nobody.iter().all(|it| !injection.checkers.contains(it)));
    }
    let checkers: BTreeSet<&str> = InjectedFault::ALL
        .iter()
        .flat_map(|it| it.checkers)
        .copied()
        .collect();
    assert!(checkers.len() >= 15, "{checkers:?}");
}
