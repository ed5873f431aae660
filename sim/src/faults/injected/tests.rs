//! Tests that the list of injected faults is complete and matches its documentation.

use std::collections::BTreeSet;

use super::InjectedFault;
use crate::runner::child::NO_RESULT;

#[test]
fn every_injected_fault_is_found_by_its_name() {
    for mutant in InjectedFault::ALL {
        assert_eq!(
            InjectedFault::named(mutant.name),
            Some(mutant.injected_fault)
        );
        assert_eq!(mutant.injected_fault.name(), mutant.name);
        assert!((1..=200).contains(&mutant.seeds));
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
    for mutant in InjectedFault::ALL {
        assert!(!mutant.checkers.is_empty(), "{}", mutant.name);
        // An assertion is no checker, and a run without a result proves nothing.
        let by_nobody = ["invariant", NO_RESULT];
        assert!(by_nobody.iter().all(|it| !mutant.checkers.contains(it)));
    }
    let checkers: BTreeSet<&str> = InjectedFault::ALL
        .iter()
        .flat_map(|it| it.checkers)
        .copied()
        .collect();
    assert!(checkers.len() >= 15, "{checkers:?}");
}
