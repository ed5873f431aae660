//! Defines a majority and a quorum. Callers decide who counts, and leave the arithmetic to this module.

use std::collections::BTreeSet;

/// The smallest number that is more than half of `total`. It is 1 for a total of 0, so an empty set never has a majority.
pub fn majority(total: usize) -> usize {
    total / 2 + 1
}

/// Whether `count` is more than half of `total`.
pub fn is_majority(count: usize, total: usize) -> bool {
    count >= majority(total)
}

/// Whether the members for which `counts` holds are a majority in every set of voters.
///
/// A membership has one set, and two in the joint configuration of a change. Learners are in neither, so they never count.
pub fn is_quorum(voter_sets: &[BTreeSet<u64>], counts: impl Fn(u64) -> bool) -> bool {
    voter_sets.iter().all(|voters| {
        let count = voters.iter().filter(|id| counts(**id)).count();
        is_majority(count, voters.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_half_is_no_majority() {
        assert_eq!([0, 1, 2, 3, 4, 5].map(majority), [1, 1, 2, 2, 3, 3]);
        assert!(!is_majority(2, 4));
        assert!(is_majority(3, 4));
    }

    #[test]
    fn a_joint_configuration_needs_a_majority_of_both_sets() {
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        let is_enough = |ids: &[u64]| is_quorum(&joint, |id| ids.contains(&id));
        assert!(is_enough(&[1, 3, 4]));
        assert!(!is_enough(&[1, 2, 3]));
        assert!(!is_enough(&[3, 4, 5, 6]));
    }
}
