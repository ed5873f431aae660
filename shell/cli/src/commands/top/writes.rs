//! Counts the writes to each key by watching all keys.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use metastore_client::Client;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// For each key, the number of writes and the bytes of their values; or the error that ended the watch.
pub(super) type Counts = Result<BTreeMap<Vec<u8>, (f64, f64)>, Rc<anyhow::Error>>;

pub(super) struct WriteCounter(Rc<RefCell<Counts>>);

impl WriteCounter {
    pub(super) fn start(client: Rc<Client>) -> Self {
        let counts = Rc::new(RefCell::new(Ok(BTreeMap::new())));
        let counter = Self(Rc::clone(&counts));
        tokio::task::spawn_local(async move {
            loop {
                let Err(error) = count(&client, &counts).await;
                *counts.borrow_mut() = Err(Rc::new(error));
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        });
        counter
    }

    /// Returns the writes since the previous call.
    pub(super) fn take(&self) -> Counts {
        let mut counts = self.0.borrow_mut();
        counts
            .as_mut()
            .map(std::mem::take)
            .map_err(|it| Rc::clone(it))
    }
}

async fn count(client: &Client, counts: &RefCell<Counts>) -> Result<Infallible> {
    let mut responses = client.watch_all(0, false).await?;
    loop {
        let response = responses.next().await?.context("the watch has ended")?;
        ensure!(
            !response.canceled,
            "the watch of all keys was cancelled: {}",
            response.cancel_reason
        );
        let mut written = counts.replace(Ok(BTreeMap::new())).unwrap_or_default();
        for kv in response.events.into_iter().filter_map(|it| it.kv) {
            let (writes, bytes) = written.entry(kv.key).or_default();
            (*writes, *bytes) = (*writes + 1.0, *bytes + kv.value.len() as f64);
        }
        *counts.borrow_mut() = Ok(written);
    }
}
