//! Resolves the host names in peer URLs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::task::spawn_local;

/// The result of a lookup, once there is one.
type LookupResult = Option<Result<Rc<[IpAddr]>, Arc<io::Error>>>;

thread_local! {
    /// Lookups in progress, by host.
    static LOOKUPS: RefCell<BTreeMap<String, watch::Receiver<LookupResult>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Resolves a host and returns its addresses with this port. Must be called within a `LocalSet`.
///
/// A lookup occupies a thread and cannot be cancelled, and callers retry long before the resolver gives up. An
/// unresponsive DNS server would therefore exhaust threads, so all callers share one lookup per host.
pub(super) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let mut lookup = shared_lookup(host);
    // The sender is dropped without a result only when the thread ends.
    let found = lookup.wait_for(Option::is_some).await;
    let found = found.map_err(io::Error::other)?.clone();
    let addresses = found.expect("the lookup has finished");
    let addresses = addresses.map_err(io::Error::other)?;
    let addresses = addresses.iter().map(|ip| SocketAddr::new(*ip, port));
    Ok(addresses.collect())
}

fn shared_lookup(host: &str) -> watch::Receiver<LookupResult> {
    LOOKUPS.with_borrow_mut(|lookups| {
        if let Some(lookup) = lookups.get(host)
            && lookup.has_changed().is_ok()
        {
            return lookup.clone();
        }
        let (sender, receiver) = watch::channel(None);
        lookups.insert(host.to_owned(), receiver.clone());
        spawn_local(look_up(host.to_owned(), sender));
        receiver
    })
}

async fn look_up(host: String, result: watch::Sender<LookupResult>) {
    let found = match lookup_host((host.as_str(), 0)).await {
        Ok(addresses) => Ok(addresses.map(|address| address.ip()).collect()),
        Err(error) => Err(Arc::new(error)),
    };
    LOOKUPS.with_borrow_mut(|lookups| lookups.remove(&host));
    // All callers may have gone.
    let _ = result.send(Some(found));
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::super::local_task::on_one_thread;
    use super::*;

    fn lookups_in_progress() -> usize {
        LOOKUPS.with_borrow(BTreeMap::len)
    }

    #[test]
    fn callers_share_a_lookup_in_progress_and_later_ones_start_another() {
        on_one_thread(async {
            let (one, two) = (shared_lookup("localhost"), shared_lookup("localhost"));
            assert!(one.same_channel(&two));
            assert_eq!(lookups_in_progress(), 1);
            let found = resolve("localhost", 7).await.expect("it has addresses");
            assert!(
                found.contains(&(Ipv4Addr::LOCALHOST, 7).into()),
                "{found:?}"
            );
            assert_eq!(lookups_in_progress(), 0);
            assert!(!shared_lookup("localhost").same_channel(&one));
        });
    }

    #[test]
    fn a_lookup_whose_runtime_ended_does_not_block_later_ones() {
        on_one_thread(async { drop(shared_lookup("localhost")) });
        on_one_thread(async {
            let found = resolve("localhost", 7).await.expect("it has addresses");
            assert!(!found.is_empty());
        });
    }

    #[test]
    fn a_host_without_addresses_is_an_error() {
        on_one_thread(async {
            let found = resolve("no-such-host.invalid", 7).await;
            assert!(found.is_err(), "{found:?}");
        });
    }
}
