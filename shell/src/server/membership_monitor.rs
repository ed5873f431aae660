//! Watches a running member with `--initial-cluster-state auto`: passes on changes of its list, and stops it if it has to
//! rejoin.

use std::time::Duration;
use std::{io, thread};

use metastore_core::api::error::RequestError;
use metastore_core::api::join::MemberList;
use metastore_core::joiner::Owner;
use metastore_core::member::Input;
use metastore_core::state::published::Published;

use super::Stopped;
use crate::cluster::managed::reload_list;
use crate::config::Config;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::handle::MemberHandle;
use crate::member::membership_log::MembershipLog;
use crate::peers::local_task::block_on;
use crate::peers::{Dialer, join};
use crate::sync::mpsc::Sender;

const INTERVAL: Duration = Duration::from_secs(1);

/// Starts the thread, which ends with the process.
pub(super) fn spawn(
    config: Config,
    own: Owner,
    member: MemberHandle,
    dialer: Dialer,
    log: MembershipLog,
    stop: Sender<Stopped>,
) -> io::Result<()> {
    let run = move || match block_on(until_retired(config, own, &member, &dialer, &log)) {
        Ok(()) => drop(stop.send(Stopped::Rejoins(own.member_id))),
        Err(error) => tracing::error!(%error, "cannot watch the membership; restart this member"),
    };
    thread::Builder::new()
        .name("membership".into())
        .spawn(run)
        .map(drop)
}

async fn until_retired(
    mut config: Config,
    own: Owner,
    member: &MemberHandle,
    dialer: &Dialer,
    log: &MembershipLog,
) {
    let (mut published, mut log_limit) = (config.member_list(), LogRateLimit::default());
    let mut previous = published.clone();
    while member.published().rejection != Some(RequestError::Corrupt) {
        tokio::time::sleep(INTERVAL).await;
        let is_valid = reload_list(&mut config, &mut log_limit);
        let list = config.member_list();
        log.set_list_problem(match is_valid {
            true => list_problem(&list, own, &member.published()),
            false => "cannot be read, so its next start will fail",
        });
        // A file that is being written can look like a shorter list, so it must be the same twice.
        if list != published && list == previous {
            tracing::info!(
                members = list,
                "the list in --initial-cluster-file has changed"
            );
            published.clone_from(&list);
            member.report(Input::MemberList(list.clone()));
        }
        if member.published().leader.is_none() {
            let (request, urls) = own.ask_for_removal(&config.name, &list);
            let round = join::ask_all(urls, &request, dialer, config.election_timeout).await;
            if own.is_removed(&round.responses) && member.published().leader.is_none() {
                return;
            }
        }
        previous = list;
    }
}

fn list_problem(list: &str, own: Owner, published: &Published) -> &'static str {
    let member = published
        .committed_members
        .iter()
        .find(|it| it.id == own.member_id);
    let has_other_urls = member.is_some_and(|it| {
        MemberList(list)
            .urls_of(&it.name)
            .iter()
            .any(|url| !it.peer_urls.contains(url))
    });
    if list != published.cluster.desired_list {
        "differs from the desired list"
    } else if has_other_urls {
        "has another peer URL for it than `etcdctl member list`"
    } else {
        ""
    }
}
