//! Carries the Convert call, with which the members of a stopped etcd cluster compare and copy their data.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use http::Request;
use hyper::body::Incoming;
use metastore_core::api::join as join_api;
use metastore_core::conversion::{Answer, EtcdMember, Offer};
use metastore_core::peers::frame;
use metastore_core::storage::codec;
use metastore_proto::peer::{ConvertRequest, ConvertResponse};
use prost::Message;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Dialer, join, unary};
use crate::config::{Config, Url};
use crate::transport::listeners;

const PATH: &str = "/metastore.peer.v1.Peer/Convert";

/// More than any cluster has members.
const SECRETS_MAX: usize = 256;

/// A converting member's side of the calls between members.
pub struct ConversionPeers {
    /// What the others are told.
    pub offer: RefCell<Offer>,
    checkpoint: PathBuf,
    dialer: Dialer,
    secret: [u8; 32],
    secrets: RefCell<BTreeMap<u64, Vec<u8>>>,
}

impl ConversionPeers {
    /// The largest piece of a checkpoint in one call.
    pub const PIECE_BYTES_MAX: u64 = 8 << 20;

    /// Serves the peer URLs until the current `LocalSet` ends. `checkpoint` is the file that the others may copy.
    ///
    /// # Errors
    /// If a listener or a TLS file cannot be used.
    pub fn start(config: &Config, offer: Offer, checkpoint: PathBuf) -> Result<Rc<Self>> {
        let urls = Vec::from_iter(offer.members.values().flat_map(|it| it.peer_urls.clone()));
        let mut secret = [0; 32];
        aws_lc_rs::rand::fill(&mut secret)
            .map_err(|_| anyhow!("the system has no random numbers"))?;
        let dialer = Dialer::new(config)?;
        let peers = Rc::new(Self {
            offer: offer.into(),
            checkpoint,
            dialer,
            secret,
            secrets: RefCell::default(),
        });
        for listener in listeners::peer_listeners(config)? {
            let own = Rc::clone(&peers);
            let respond = async move |request, _| own.respond(request).await;
            tokio::task::spawn_local(join::serve_before_start(
                listener,
                urls.clone(),
                peers.dialer.clone(),
                respond,
            ));
        }
        Ok(peers)
    }

    /// Asks what runs at the peer URLs of a member.
    ///
    /// # Errors
    /// If nothing answers, or etcd does.
    pub async fn ask(&self, member: &EtcdMember) -> Result<Answer> {
        match self.call(member, PATH, &self.request()).await {
            Ok(ConvertResponse { offer, .. }) => Ok(Answer::Offer(codec::decode(&offer)?)),
            Err(status) if status.code() == Code::Unimplemented => {
                let answer = self.who_is_at(&member.peer_urls).await;
                let standing = answer.as_ref().and_then(|it| it.standing());
                let standing = standing.context("it is starting or stopping")?;
                Ok(Answer::Running(standing.history.cluster_id))
            }
            Err(status) => Err(anyhow!("{}", status.message())),
        }
    }

    /// The first answer at these peer URLs, which may be that of etcd.
    pub async fn who_is_at(&self, urls: &[String]) -> Option<join_api::Answer> {
        for url in urls {
            let question = join_api::Question::default();
            if let Some(answer) = join::ask_anybody(url, &question, &self.dialer).await {
                return Some(answer);
            }
        }
        None
    }

    /// Reads up to `length` bytes of a member's checkpoint.
    ///
    /// # Errors
    /// If the call fails, or if that member has not reached this one since it started.
    pub async fn fetch(&self, member: &EtcdMember, offset: u64, length: u64) -> Result<Vec<u8>> {
        let your_secret = self
            .secrets
            .borrow()
            .get(&member.id)
            .cloned()
            .unwrap_or_default();
        let request = ConvertRequest {
            your_secret,
            offset,
            length,
            ..self.request()
        };
        let response: ConvertResponse = self
            .call(member, PATH, &request)
            .await
            .map_err(|it| anyhow!("{}", it.message()))?;
        Some(response.piece)
            .filter(|it| !it.is_empty())
            .context("it has not reached this member's peer URL yet")
    }

    fn request(&self) -> ConvertRequest {
        ConvertRequest {
            member_id: self.offer.borrow().member_id,
            own_secret: self.secret.into(),
            ..ConvertRequest::default()
        }
    }

    async fn call<T: Message + Default>(
        &self,
        member: &EtcdMember,
        path: &str,
        request: &impl Message,
    ) -> Result<T, Status> {
        let mut result = Err(Status::unavailable("it has no valid peer URL"));
        for url in member.peer_urls.iter().flat_map(|it| it.parse::<Url>()) {
            let called = timeout(
                join::CALL_TIMEOUT,
                unary::call(&url, &self.dialer, path, request),
            )
            .await;
            result = called.unwrap_or_else(|_| Err(Status::unavailable("it does not answer")));
            if !result
                .as_ref()
                .is_err_and(|it| it.code() == Code::Unavailable)
            {
                break;
            }
        }
        result
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Bytes, Status> {
        if request.uri().path() != PATH {
            return Err(Status::unavailable(
                "it is converting etcd's data directory, and its log says more",
            ));
        }
        let request: ConvertRequest =
            unary::read_request(request.into_body(), join::REQUEST_BYTES_MAX).await?;
        let mut secrets = self.secrets.borrow_mut();
        if secrets.len() == SECRETS_MAX {
            secrets.clear();
        }
        secrets.insert(request.member_id, request.own_secret);
        let mut response = ConvertResponse {
            offer: codec::encode(&*self.offer.borrow()),
            piece: Vec::new(),
        };
        if aws_lc_rs::constant_time::verify_slices_are_equal(&request.your_secret, &self.secret)
            .is_ok()
        {
            let mut file = File::open(&self.checkpoint)?;
            file.seek(SeekFrom::Start(request.offset))?;
            file.take(request.length.min(Self::PIECE_BYTES_MAX))
                .read_to_end(&mut response.piece)?;
        }
        Ok(frame::encode(&response))
    }
}
