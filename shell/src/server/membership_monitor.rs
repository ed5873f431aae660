//! Reloads the list of a running member with `--initial-cluster-state auto`, and passes its changes to the core.

use std::time::Duration;
use std::{io, thread};

use metastore_core::api::join::MemberList;
use metastore_core::member::Input;
use metastore_core::state::published::Published;

use crate::cluster::managed::reload_list;
use crate::config::Config;
use crate::logging::rate_limit::LogRateLimit;
use crate::member::handle::MemberHandle;
use crate::member::membership_log::MembershipLog;

const INTERVAL: Duration = Duration::from_secs(1);

/// Starts the thread, which ends with the process.
pub(super) fn spawn(
    config: Config,
    member_id: u64,
    member: MemberHandle,
    log: MembershipLog,
) -> io::Result<()> {
    thread::Builder::new()
        .name("membership".into())
        .spawn(move || run(config, member_id, &member, &log))
        .map(drop)
}

fn run(mut config: Config, member_id: u64, member: &MemberHandle, log: &MembershipLog) {
    let (mut published, mut log_limit) = (config.member_list(), LogRateLimit::default());
    let mut previous = published.clone();
    loop {
        thread::sleep(INTERVAL);
        let is_valid = reload_list(&mut config, &mut log_limit);
        let list = config.member_list();
        log.set_list_problem(match is_valid {
            true => list_problem(&list, member_id, &member.published()),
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
        previous = list;
    }
}

fn list_problem(list: &str, member_id: u64, published: &Published) -> &'static str {
    let member = published
        .committed_members
        .iter()
        .find(|it| it.id == member_id);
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
