//! A model of connections on several threads that share a budget.

use super::*;
use crate::sync::model::check;
use crate::sync::thread;

#[test]
fn connections_that_race_stay_within_the_budget_and_give_all_of_it_back() {
    check(1000, || {
        // Two shares of 30 fit, and leave 40. A third would hold more than remains free.
        let budget = Budget::new("--flag", 100);
        let threads = [(); 3].map(|()| {
            let share = Share::of(&budget);
            thread::spawn(move || {
                if share.try_take(30) {
                    share.release(30);
                }
                share.try_take(30).then_some(share)
            })
        });
        let shares = threads.map(|thread| thread.join().expect("no panic"));
        let shares = Vec::from_iter(shares.into_iter().flatten());
        assert_eq!((shares.len(), budget.used.load(Relaxed)), (2, 60));
        let releases = shares.into_iter().map(|share| {
            thread::spawn(move || {
                share.add(50);
                share.release(80);
            })
        });
        for thread in Vec::from_iter(releases) {
            thread.join().expect("no panic");
        }
        assert_eq!(budget.used.load(Relaxed), 0);
    });
}
