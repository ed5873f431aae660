//! The Election service: the owner of the oldest key under a name is the leader.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use metastore_core::api::key::prefix_end;
use metastore_core::member::admission::Operation;
use metastore_core::mvcc::work::Work;
use metastore_core::state::concurrency;
use metastore_core::state::published::Published;
use metastore_core::watch::Content;
use metastore_proto::etcdserverpb::range_request::SortOrder;
use metastore_proto::etcdserverpb::watch_create_request::FilterType;
use metastore_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use metastore_proto::mvccpb::event::EventType;
use metastore_proto::mvccpb::{Event, KeyValue};
use metastore_proto::v3electionpb::election_server::Election;
use metastore_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::keys::{HeldKey, Ownership, authorize_prefix, delete_key, update_value};
use crate::admission::{AdmittedRequest, LINEARIZABLE, blocking_read};
use crate::overload::Unsent;
use crate::rpc::status;
use crate::services::renewals::Renewals;
use crate::services::until_stopped::until_stopped;
use crate::services::values;
use crate::services::watch_streams::WatchStream;

pub(crate) struct ElectionService {
    pub(crate) request: AdmittedRequest,
    pub(crate) renewals: Arc<Renewals>,
}

impl ElectionService {
    async fn wait_for_election(
        &self,
        request: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let CampaignRequest { name, lease, value } = request;
        let created =
            HeldKey::create(&self.request, &self.renewals, &name, lease, Some(value)).await?;
        let mut key = created.key;
        match key.wait_for_ownership().await? {
            Ownership::Acquired(_) => Ok(CampaignResponse {
                header: Some(created.header),
                leader: Some(LeaderKey {
                    name,
                    key: key.key.clone(),
                    rev: key.revision,
                    lease: key.lease,
                }),
            }),
            Ownership::KeyDeleted => Err(not_leader()),
        }
    }

    async fn set_value(&self, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
        let leader = request.leader.ok_or_else(leader_missing)?;
        let key = (&leader.key[..], leader.rev, leader.lease);
        match update_value(&self.request, key, request.value).await? {
            (header, true) => Ok(ProclaimResponse {
                header: Some(header),
            }),
            (_, false) => Err(not_leader()),
        }
    }

    async fn find_leader(&self, name: &[u8]) -> Result<LeaderResponse, Status> {
        let (kv, header) = oldest_key(&self.request, &concurrency::prefix(name)).await?;
        match kv {
            Some(kv) => Ok(LeaderResponse {
                header: Some(header),
                kv: Some(kv),
            }),
            None => Err(Status::unknown("election: no leader")),
        }
    }

    async fn delete_leader(&self, leader: Option<LeaderKey>) -> Result<ResignResponse, Status> {
        let leader = leader.ok_or_else(leader_missing)?;
        let header = delete_key(&self.request, &leader.key, leader.rev).await?;
        Ok(ResignResponse {
            header: Some(header),
        })
    }
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let elected = self.wait_for_election(request.into_inner()).await;
        elected.map(Response::new).map_err(status::as_unknown)
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let proclaimed = self.set_value(request.into_inner()).await;
        proclaimed.map(Response::new).map_err(status::as_unknown)
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let leader = self.find_leader(&request.into_inner().name).await;
        let leader = leader.map_err(status::as_unknown)?;
        self.request.call.reserve_response(leader.encoded_len())?;
        Ok(Response::new(leader))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<LeaderResponse, Status>> + Send>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let mut observer = Observer {
            request: self.request.long_lived(),
            prefix: concurrency::prefix(&request.into_inner().name),
            leader_key: None,
            responses: VecDeque::new(),
        };
        // Nothing is sent before there is a leader, not even headers: clients tell by them whether there is one.
        let first = observer.next().await.map_err(status::as_unknown)?;
        let others = stream::try_unfold(observer, |mut observer| async move {
            let next = observer.next().await.map_err(status::as_unknown)?;
            Ok(Some((next, observer)))
        });
        let leaders = stream::iter([Ok(first)]).chain(others);
        Ok(Response::new(Box::pin(until_stopped(
            &self.request.call,
            leaders,
        ))))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let resigned = self.delete_leader(request.into_inner().leader).await;
        resigned.map(Response::new).map_err(status::as_unknown)
    }
}

/// Follows the leaders under one name.
struct Observer {
    request: AdmittedRequest,
    prefix: Vec<u8>,
    /// The watch of the leader's key, while there is a leader.
    leader_key: Option<WatchStream>,
    /// Responses that are not sent yet.
    responses: VecDeque<LeaderResponse>,
}

impl Observer {
    /// The next value of a leader.
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            if let Some(next) = self.responses.pop_front() {
                return Ok(next);
            }
            let Some(leader_key) = &self.leader_key else {
                self.find_leader().await?;
                continue;
            };
            let Some(response) = next_events(&self.request, leader_key).await? else {
                self.leader_key = None;
                continue;
            };
            let header = response.header.unwrap_or_default();
            for event in response.events {
                self.handle_event(event, header);
            }
        }
    }

    /// Finds the leader, or waits for the first key.
    async fn find_leader(&mut self) -> Result<(), Status> {
        let (kv, header) = oldest_key(&self.request, &self.prefix).await?;
        let from = header.revision + 1;
        match kv {
            Some(kv) => self.watch_leader(kv, header, from),
            None => {
                if let Some(kv) = self.wait_for_key(from).await? {
                    let header = ResponseHeader {
                        revision: kv.mod_revision,
                        ..header
                    };
                    let from = kv.mod_revision + 1;
                    self.watch_leader(kv, header, from);
                }
            }
        }
        Ok(())
    }

    /// Reports a leader, and watches its key from a revision on.
    fn watch_leader(&mut self, kv: KeyValue, header: ResponseHeader, from: i64) {
        self.leader_key = Some(watch(
            &self.request,
            WatchCreateRequest {
                key: kv.key.clone(),
                start_revision: from,
                ..WatchCreateRequest::default()
            },
        ));
        self.responses.push_back(LeaderResponse {
            header: Some(header),
            kv: Some(kv),
        });
    }

    /// Waits for the first key that is written from a revision on; `None` if that revision is compacted.
    async fn wait_for_key(&self, from: i64) -> Result<Option<KeyValue>, Status> {
        let stream = watch(
            &self.request,
            WatchCreateRequest {
                key: self.prefix.clone(),
                range_end: prefix_end(&self.prefix),
                start_revision: from,
                filters: vec![FilterType::Nodelete.into()],
                ..WatchCreateRequest::default()
            },
        );
        let response = next_events(&self.request, &stream).await?;
        Ok(response.and_then(|response| response.events.into_iter().next()?.kv))
    }

    fn handle_event(&mut self, event: Event, header: ResponseHeader) {
        match (event.r#type(), self.leader_key.is_some()) {
            (EventType::Put, true) => self.responses.push_back(LeaderResponse {
                header: Some(header),
                kv: event.kv,
            }),
            (EventType::Delete, _) => self.leader_key = None,
            // The leader's key was deleted before this put, so `find_leader` has to find the next leader.
            (EventType::Put, false) => {}
        }
    }
}

fn watch(request: &AdmittedRequest, create: WatchCreateRequest) -> WatchStream {
    let stream = WatchStream::open(request.call.connection.address, request.caller.clone());
    stream.create(&create);
    stream
}

/// The next events of a stream; `None` if they are compacted, or the caller has lost the permission.
async fn next_events(
    AdmittedRequest { context, call, .. }: &AdmittedRequest,
    stream: &WatchStream,
) -> Result<Option<WatchResponse>, Status> {
    let (response, term) = loop {
        let (response, term) = poll_fn(|cx| stream.poll_next(cx))
            .await
            .map_err(|_| status::server_stopped())?;
        match response.content {
            Content::Events(_) => break (response, term),
            Content::Compacted { .. } | Content::Denied(_) | Content::Refused(_) => {
                return Ok(None);
            }
            _ => {}
        }
    };
    let (header, mut bytes) = (context.ids.header(0, term), Vec::new());
    let _memory = Unsent::for_message(call, response.encoded_len(&header)).await?;
    match response.pieces(&header) {
        None => response.encode(&header, &mut bytes),
        Some((first, pieces)) => {
            bytes = first;
            for piece in pieces {
                bytes.extend(values::load(context, piece).await?.into_bytes());
            }
        }
    }
    WatchResponse::decode(bytes.as_slice())
        .map(Some)
        .map_err(|error| Status::internal(error.to_string()))
}

/// The oldest key under a prefix, from a linearizable read, and the header of that read.
async fn oldest_key(
    request: &AdmittedRequest,
    prefix: &[u8],
) -> Result<(Option<KeyValue>, ResponseHeader), Status> {
    request.admit_read(LINEARIZABLE).await?;
    authorize_prefix(request, prefix).await?;
    let range = concurrency::first_by_creation(prefix, SortOrder::Ascend);
    let caller = request.caller.clone();
    let find = move |published: &Published, work: &mut Work| {
        Operation::Range(&range, &caller).authorize(published)?;
        Ok((
            published.view.select_range(&range, work)?,
            published.view.revision(),
        ))
    };
    let found = blocking_read::run(request, find).await;
    // An observer may now wait for a long time, and the other long reads of its connection must not.
    request.call.release_read_permit();
    let (found, revision) = found?;
    let _memory = Unsent::for_message(&request.call, found.kvs_bytes()).await?;
    let kv = values::load(&request.context, found)
        .await?
        .into_response()
        .kvs
        .pop();
    Ok((kv, request.context.header(revision)))
}

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn leader_missing() -> Status {
    Status::unknown("\"leader\" field must be provided")
}
