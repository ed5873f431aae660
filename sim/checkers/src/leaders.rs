//! Checks election safety: each term has at most one leader, whichever member is asked.

use std::collections::BTreeMap;

use metastore_core::state::published::Published;

use super::Failure;

/// The leader of each term, as members publish it.
#[derive(Default)]
pub struct Leaders(BTreeMap<u64, u64>);

impl Leaders {
    /// Forgets all terms but the newest.
    pub fn forget(&mut self) {
        let newest = self.0.pop_last();
        self.0 = newest.into_iter().collect();
    }

    /// Checks that the leader published by member `id` is the one that was published earlier for the same term.
    pub fn observe(&mut self, id: u64, published: &Published) -> Result<(), Failure> {
        let Some(leader) = published.leader else {
            return Ok(());
        };
        let term = published.term;
        let known = *self.0.entry(term).or_insert(leader);
        if known == leader {
            return Ok(());
        }
        let details = format!("m{id} says that m{leader} leads term {term}, which m{known} led");
        Err(Failure::new("election-safety", details))
    }
}

#[cfg(test)]
mod tests {
    use super::super::revision_history::tests::shown;
    use super::*;

    #[test]
    fn two_leaders_of_one_term_are_noticed() {
        let led_by = |leader, term| Published {
            leader,
            ..shown(1, term)
        };
        let mut leaders = Leaders::default();
        assert_eq!(leaders.observe(1, &led_by(Some(1), 4)), Ok(()));
        assert_eq!(leaders.observe(2, &led_by(None, 4)), Ok(()));
        assert_eq!(leaders.observe(2, &led_by(Some(2), 5)), Ok(()));
        let told = leaders.observe(2, &led_by(Some(2), 4));
        assert_eq!(told.map_err(|it| it.checker), Err("election-safety"));
    }
}
