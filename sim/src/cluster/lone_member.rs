//! A single-member cluster that runs separately from the simulated one, with its own clock. Its disk is instantaneous
//! and never fails.

use std::time::Duration;

use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::RequestError;
use metastore_core::api::request::ClientRequest;
use metastore_core::api::response::ClientResponse;
use metastore_core::config::{AutoCompaction, MemberConfig};
use metastore_core::member::{Input, Member, Output, Recovered, Stop};

use super::Cluster;
use super::disk::Disk;
use crate::reference::difference::same;

/// It has to lead, and to answer, within this time.
const TIMEOUT: Duration = Duration::from_secs(10);
/// As in etcd, auto compaction by revisions runs every five minutes. Only a lone member lives that long.
const COMPACTION_PERIOD: Duration = Duration::from_secs(300);
const REVISIONS_KEPT: u32 = 3;

/// The member, while it runs.
pub(crate) struct LoneMember<'a> {
    pub(crate) member: Member,
    disk: &'a mut Disk,
    now: Duration,
    response: Option<Result<ClientResponse, RequestError>>,
}

impl<'a> LoneMember<'a> {
    /// Starts the member on its open disk, and returns once it is the leader.
    pub(crate) fn start(
        cluster: &Cluster,
        id: u64,
        seed: u64,
        disk: &'a mut Disk,
        recovered: Recovered,
    ) -> Result<Self, String> {
        let settings = MemberConfig {
            auto_compaction: AutoCompaction::Revisions(REVISIONS_KEPT.into()),
            directory_id: disk.directory_id(),
            values: disk.values,
            ..cluster.settings(id, 1, seed, false)
        };
        let member = Member::new(settings, recovered, Duration::ZERO);
        let mut lone = Self {
            member: member.map_err(|it| it.to_string())?,
            disk,
            now: Duration::ZERO,
            response: None,
        };
        lone.run_until("it does not lead alone", |it| {
            it.member.published().reads_need_no_quorum
        })?;
        Ok(lone)
    }

    /// Proposes a command, and returns its response.
    pub(crate) fn propose(
        &mut self,
        request: Request,
    ) -> Result<Result<ClientResponse, RequestError>, String> {
        let command = ClientRequest::Propose(Command::new(request, Caller::Server));
        self.member
            .handle(self.now, Input::Requests(vec![(1, command)]));
        self.run_until("a write gets no response", |it| it.response.is_some())?;
        Ok(self.response.take().expect("it has come"))
    }

    /// Lets two periods of auto compaction pass, and checks that it compacts at their ends and keeps its retention.
    pub(crate) fn check_auto_compaction(&mut self, write: &Request) -> Result<(), String> {
        for period in 1..=2 {
            let before = self.member.published().view.compact_revision();
            let due = COMPACTION_PERIOD * period;
            self.jump_to(due - TIMEOUT)?;
            // The response does not matter, because a full store is compacted too.
            _ = self.propose(write.clone())?;
            let view = &self.member.published().view;
            same(
                "compact_revision before auto compaction",
                &view.compact_revision(),
                &before,
            )?;
            self.jump_to(due - Duration::from_nanos(1))?;
            let wanted = self.member.published().view.revision() - i64::from(REVISIONS_KEPT);
            self.jump_to(due)?;
            self.run_until(
                "auto compaction does not keep exactly its retention",
                |it| {
                    it.member.published().view.compact_revision()
                        == if wanted > 0 {
                            before.max(wanted)
                        } else {
                            before
                        }
                },
            )?;
        }
        Ok(())
    }

    fn jump_to(&mut self, time: Duration) -> Result<(), String> {
        self.now = time;
        self.member.handle(time, Input::Tick);
        self.run_until("it never rests", |it| it.member.poll_timeout() > Some(time))
    }

    fn run_until(
        &mut self,
        otherwise: &str,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let (deadline, mut inputs) = (self.now + TIMEOUT, Vec::new());
        loop {
            while let Some(output) = self.member.poll_output() {
                inputs.extend(self.perform(output)?);
            }
            if !inputs.is_empty() {
                self.member.handle(self.now, inputs.remove(0));
            } else if is_done(self) {
                return Ok(());
            } else {
                let next = self.member.poll_timeout().filter(|at| *at < deadline);
                self.now = self.now.max(next.ok_or(otherwise)?);
                self.member.handle(self.now, Input::Tick);
            }
        }
    }

    /// Returns the input that follows from an output.
    fn perform(&mut self, output: Output) -> Result<Option<Input>, String> {
        match output {
            Output::Disk(op) => return Ok(self.disk.perform_at_once(self.now, op)),
            Output::Response { result, .. } => self.response = Some(result),
            Output::Stop(Stop::Removed) => return Err("it takes itself for removed".into()),
            _ => {}
        }
        Ok(None)
    }
}
