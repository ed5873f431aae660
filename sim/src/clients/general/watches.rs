//! Watches a range for a while as any caller, and checks the watcher against that caller's permissions. Other clients
//! check the events themselves.

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::timeout;
use metastore_core::api::auth::{Caller, Credential};
use metastore_core::api::key::KeyRange;
use metastore_core::auth::Access;
use metastore_core::watch::Content;
use metastore_proto::etcdserverpb::WatchCreateRequest;

use super::requests::Draw;
use crate::cluster::{Cluster, Process};
use crate::reference::Model;
use crate::reference::difference::brief;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// Starts a watcher that runs beside the client's other requests.
pub(super) fn watch(mut draw: Draw<'_>, process: &Rc<Process>, caller: Caller) {
    let (key, range_end) = (draw.key(), draw.pick(&[vec![], vec![0]]));
    let request = WatchCreateRequest {
        key,
        range_end,
        ..WatchCreateRequest::default()
    };
    let (cluster, process) = (Rc::clone(&draw.client.cluster), Rc::clone(process));
    spawn_local(async move {
        let (streams, applied) = (&process.watch_streams, process.published.borrow().applied);
        if !process.alive.get() || cluster.reference.borrow().at(applied).is_none() {
            return;
        }
        let stream = streams.open_as(caller.clone());
        streams.create(process.clock.at(now()), stream, &request);
        let end = now() + Duration::from_secs(2);
        while let Ok(Ok((response, _))) = timeout(
            end.saturating_sub(now()),
            poll_fn(|cx| streams.poll_next(stream, cx)),
        )
        .await
        {
            if !is_explained(
                &cluster,
                applied,
                (&caller, &request),
                (&response.content, response.revision),
            ) {
                let (caller, request, content) =
                    (brief(&caller), brief(&request), brief(&response.content));
                let why = format!(
                    "{caller} watches {request}, and gets {content} at revision {}",
                    response.revision
                );
                cluster.fail_at("auth", process.id, applied, why);
            }
        }
        streams.close(stream);
    });
}

/// Whether the permissions in some state since the watcher's creation at `created` explain a response.
fn is_explained(
    cluster: &Cluster,
    created: u64,
    (caller, request): (&Caller, &WatchCreateRequest),
    (content, revision): (&Content, i64),
) -> bool {
    // A stream cannot send a new JWT, so its JWT lasts as long as a login would.
    let caller = match caller {
        Caller::User(name, Credential::Jwt(at)) => {
            &Caller::User(name.clone(), Credential::Login(*at))
        }
        other => other,
    };
    let read = Access::Read(KeyRange::new(&request.key, &request.range_end));
    let allows = |model: &Model| model.authorize(caller, read).is_ok();
    let reference = cluster.reference.borrow();
    let mut models = reference.since(created);
    match content {
        Content::Created => models.next().is_some_and(allows),
        Content::Refused(_) => !models.next().is_some_and(allows),
        Content::Denied(_) => {
            cluster.sometimes.saw(Situation::WatcherDenied);
            !models.all(allows)
        }
        Content::Events(_) => models.any(|it| it.kv.revision() >= revision && allows(it)),
        _ => true,
    }
}
