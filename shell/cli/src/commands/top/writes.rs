//! Counts the writes of each key, with a watch of all keys.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

use crate::commands::client::Client;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The number of writes, and the bytes of their values, by key.
pub(super) type Written = BTreeMap<Vec<u8>, (f64, f64)>;

/// The counts, or why there are none.
pub(super) struct WriteCounter(Rc<RefCell<Result<Written, String>>>);

impl WriteCounter {
    pub(super) fn start(client: Rc<Client>) -> Self {
        let counts = Rc::new(RefCell::new(Ok(Written::new())));
        let counter = Self(Rc::clone(&counts));
        tokio::task::spawn_local(async move {
            loop {
                let Err(reason) = count(&client, &counts).await;
                *counts.borrow_mut() = Err(reason);
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        });
        counter
    }

    /// The writes since the last call.
    pub(super) fn take(&self) -> Result<Written, String> {
        self.0
            .borrow_mut()
            .as_mut()
            .map(std::mem::take)
            .map_err(|it| it.clone())
    }
}

async fn count(
    client: &Client,
    counts: &RefCell<Result<Written, String>>,
) -> Result<Infallible, String> {
    let all = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(all)),
    };
    let requests = stream::iter([request]).chain(stream::pending());
    let opened = client
        .stream::<_, WatchResponse>("Watch/Watch", requests, None)
        .await;
    let mut responses = opened.map_err(|it| it.to_string())?;
    loop {
        let response = responses.next().await.map_err(|it| it.to_string())?;
        let response = response.ok_or("the watch has ended")?;
        if response.canceled {
            return Err(format!(
                "the watch of all keys was cancelled: {}",
                response.cancel_reason
            ));
        }
        let mut counts = counts.borrow_mut();
        let mut written = std::mem::replace(&mut *counts, Ok(Written::new())).unwrap_or_default();
        for kv in response.events.into_iter().filter_map(|it| it.kv) {
            let (writes, bytes) = written.entry(kv.key).or_default();
            (*writes, *bytes) = (*writes + 1.0, *bytes + kv.value.len() as f64);
        }
        *counts = Ok(written);
    }
}
