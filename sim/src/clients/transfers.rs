//! Clients that transfer money between accounts. They read two accounts, and write both in one transaction that fails
//! if either has changed.

use metastore_proto::mvccpb::KeyValue;

use crate::clients::client::Client;
use metastore_checkers::bank;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    while client.is_active() {
        client.pause().await;
        let all = Op::read(bank::PREFIX.to_vec(), b"a0".to_vec());
        let Ending::Read(Ok(response)) = client.perform(all).await else {
            continue;
        };
        let op = match response.kvs.is_empty() {
            true => bank::opening(client.number),
            false => random_transfer(&mut client, &response.kvs),
        };
        client.perform(op).await;
    }
}

fn random_transfer(client: &mut Client, accounts: &[KeyValue]) -> Op {
    let from = client.rng.index(accounts.len());
    let beside = 1 + client.rng.index(accounts.len().max(2) - 1);
    let (from, to) = (&accounts[from], &accounts[(from + beside) % accounts.len()]);
    let held = bank::balance(&from.value).unwrap_or(0);
    let most = u64::try_from(held).unwrap_or(0);
    let amount = i64::try_from(client.rng.between(0, most)).unwrap_or(0);
    let mark = client.unique_word();
    bank::order(from, to, amount, &mark)
}
