//! Answers the queries that other members send to the peer port, as far as the sender may know the answer.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use metastore_proto::peer::AdminRequest;
use metastore_proto::peer::admin_request::Query;
use tonic::Status;

use super::drain;
use super::local::answer;
use super::state::AdminState;
use crate::peers::admin::AdminResult;

/// The number of queries that are answered at a time.
const ANSWERS_MAX: usize = 8;

/// Answers queries until the server stops.
pub(crate) async fn serve(admin: Arc<AdminState>) {
    let admin = &*admin;
    let questions = stream::repeat(()).then(|()| admin.queries.next());
    let answering = questions.for_each_concurrent(ANSWERS_MAX, |question| async move {
        let result = answer_peer(admin, question.request, question.is_authenticated).await;
        // The member may have stopped waiting.
        let _ = question.answer.send(result);
    });
    answering.await;
}

/// Without a certificate anybody may be asking. With auth, such a one learns of no key and no client, and sends no
/// client away that a rebalance would not.
async fn answer_peer(
    admin: &AdminState,
    request: AdminRequest,
    is_authenticated: bool,
) -> AdminResult {
    let is_open = admin.context.has_joined(&admin.context.published())
        && !admin.context.published().auth.is_enabled();
    match request
        .query
        .ok_or_else(|| Status::unimplemented("an unknown query"))?
    {
        query if is_authenticated || is_open => answer(admin, query).await,
        query @ Query::Status(_) => answer(admin, query).await,
        Query::Shed(asked) => {
            answer(
                admin,
                Query::Shed(drain::own_surplus(admin, asked.keep_connections).await?),
            )
            .await
        }
        _ => Err(Status::permission_denied(
            "with auth enabled, it answers only peers that present a certificate; set --peer-trusted-ca-file, or connect to that member directly",
        )),
    }
}
