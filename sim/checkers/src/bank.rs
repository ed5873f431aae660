//! The bank workload and its checker. Transfers between accounts never change the total, so the total must be the same
//! at every revision.

use metastore_proto::mvccpb::KeyValue;

use super::Failure;
use crate::model::{Keys, Op, at_or_after};

/// The key prefix of the accounts. It sorts before the keys that other clients delete with range requests.
pub const PREFIX: &[u8] = b"a/";
/// The number of accounts.
pub const ACCOUNTS: u64 = 4;
/// The initial balance of each account.
pub const OPENING_BALANCE: i64 = 100;

/// The key of an account.
pub fn account(number: u64) -> Vec<u8> {
    format!("a/{number}").into_bytes()
}

/// Parses the balance from an account's value. Returns `None` if the value does not start with a number.
pub fn balance(value: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(value).ok()?;
    text.split(' ').next()?.parse().ok()
}

/// Returns a transaction that creates all accounts unless they already exist.
pub fn opening(client: u64) -> Op {
    let accounts = || (0..ACCOUNTS).map(account);
    Op::Txn {
        guards: accounts().map(|key| (key, 0)).collect(),
        puts: accounts()
            .map(|key| {
                (
                    key,
                    format!("{OPENING_BALANCE} opened by c{client}").into_bytes(),
                )
            })
            .collect(),
        deletes: Vec::new(),
    }
}

/// Returns a transaction that moves `amount` between two accounts, and fails if either has changed since it was read.
/// `mark` is appended to the values to make them unique.
pub fn order(from: &KeyValue, to: &KeyValue, amount: i64, mark: &[u8]) -> Op {
    let value = |account: &KeyValue, change: i64| {
        let balance = balance(&account.value).unwrap_or(0) + change;
        let mut value = format!("{balance} ").into_bytes();
        value.extend_from_slice(mark);
        (account.key.clone(), value)
    };
    Op::Txn {
        guards: [from, to]
            .map(|account| (account.key.clone(), account.mod_revision))
            .to_vec(),
        puts: vec![value(from, -amount), value(to, amount)],
        deletes: Vec::new(),
    }
}

/// Checks the total of all accounts at a revision. The check passes if the accounts do not exist yet.
pub fn check_total(keys: &Keys, revision: i64) -> Result<(), Failure> {
    let accounts = at_or_after(keys, PREFIX).take_while(|(key, _)| key.starts_with(PREFIX));
    let (mut sum, mut count) = (0, 0);
    for (key, account) in accounts {
        let Some(balance) = balance(&account.value) else {
            let details = format!(
                "{} holds no number at revision {revision}",
                key.escape_ascii()
            );
            return Err(Failure::new("bank", details));
        };
        sum += balance;
        count += 1;
    }
    let expected = i64::try_from(ACCOUNTS).unwrap_or(0);
    if count == 0 || (count == expected && sum == expected * OPENING_BALANCE) {
        return Ok(());
    }
    let details = format!(
        "at revision {revision} {count} accounts hold {sum}, not {expected} accounts with {}",
        expected * OPENING_BALANCE
    );
    Err(Failure::new("bank", details))
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::model::fold;

    #[test]
    fn a_transfer_that_gives_without_taking_changes_the_sum() {
        let open = opening(1);
        let keys = fold(&Keys::new(), &open.effect(&Keys::new(), 2).changes, 2);
        let keys = keys.expect("accounts are opened");
        assert_eq!(check_total(&Keys::new(), 1), Ok(()));
        assert_eq!(check_total(&keys, 2), Ok(()));
        let give = Op::put(account(1), b"101 x".to_vec());
        let after = fold(&keys, &give.effect(&keys, 3).changes, 3).expect("a put");
        assert_eq!(check_total(&after, 3).map_err(|it| it.checker), Err("bank"));
        let gone = keys.without(&Rc::from(account(0).as_slice()));
        assert_eq!(check_total(&gone, 3).map_err(|it| it.checker), Err("bank"));
    }
}
