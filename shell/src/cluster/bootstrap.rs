//! Determines the identity of this member and its peers, from the data directory, the flags, or the cluster that it
//! joins.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metastore_core::api::history::Address;
use metastore_core::api::join::{Answer, Question};
use metastore_core::api::response::MemberInfo;
use metastore_core::api::standing::Fence;
use metastore_disk::data_dir::MemberIdentity;

use super::ids::{self, ClusterIds};
use super::peer_urls::{DNS_TIMEOUT, Resolver, check_advertised};
use crate::config::{ClusterState, Config, ConfigError, Url};
use crate::peers::Dialer;
use crate::peers::etcd_peer::IS_ETCD;
use crate::peers::join;
use crate::peers::local_task::block_on;

/// What a member knows before it has read its raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Bootstrap {
    pub(crate) identity: MemberIdentity,
    /// The members that bootstrap a new cluster together. Empty if this member joins a cluster or already has data.
    pub(crate) initial_members: BTreeMap<u64, Vec<String>>,
    /// The members to connect to until the raft log provides the membership.
    pub(crate) known_members: Arc<[MemberInfo]>,
    /// The members at the end of the raft log, once that has been read.
    pub(crate) recovered_members: Vec<Address>,
    /// See [`own_urls`](super::peer_urls::own_urls).
    pub(crate) peer_urls: Vec<String>,
    /// Why an earlier process was fenced on these data.
    pub(crate) fence: Option<Fence>,
}

/// Why the member's identity cannot be determined. Each error is displayed as one line that says what to change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(
        "the data directory belongs to member {owner:?}, and --name is {name:?}; give each member a data directory of its own"
    )]
    DataOfOtherMember { owner: String, name: String },
    #[error(
        "cannot fetch cluster info from peer urls: {}; start those members first, or correct --initial-cluster", failed.join("; ")
    )]
    NoResponse { failed: Vec<String> },
    #[error(
        "--initial-cluster lists no other member to ask about the cluster; list all of them, or use --initial-cluster-state=new"
    )]
    NoOtherMember,
    #[error(
        "error validating peerURLs: member count is unequal: --initial-cluster lists {listed} members, the cluster has {}; \
         list exactly the members that `member list` shows, and if this member is not among them, run `member add` first",
        describe(members)
    )]
    CountDiffers {
        listed: usize,
        members: Vec<MemberInfo>,
    },
    #[error(
        "error validating peerURLs: unmatched member while checking PeerURLs: the cluster has no member at {urls} \
         ({name:?} in --initial-cluster), it has {}; add the member first, or make --initial-cluster equal to `member list`",
        describe(members)
    )]
    Unmatched {
        name: String,
        urls: String,
        members: Vec<MemberInfo>,
    },
    #[error(
        "member {id:x} has already been bootstrapped: the cluster knows it as {name:?}, but its data is not in \
         --data-dir, and without that data this member could contradict votes and writes that it has acknowledged; {}",
        after_lost_data(*id)
    )]
    AlreadyBootstrapped { id: u64, name: String },
    #[error(
        "the cluster has a new member {id:x} at this peer URL, but the flags describe the member that it replaces; \
         start it with --initial-cluster-state existing"
    )]
    AddedAnew { id: u64 },
    #[error(
        "the other members were restored from this snapshot earlier, with the same --initial-cluster-token, and have \
         moved on since; to return to the snapshot, restore all members with a new token; to replace only this \
         member, remove it and add it again with an empty data directory"
    )]
    RestoredTwice,
    #[error("{0}")]
    EtcdPeer(String),
    #[error("cannot ask other members: {0}; raise the limit on open files or memory")]
    System(#[from] io::Error),
}

/// The advice for an operator whose member has lost its data directory.
pub(crate) fn after_lost_data(id: u64) -> String {
    format!(
        "if its data directory still exists, start it with that directory. Otherwise do not restore a backup, but \
         replace the member: `member remove {id:x}`, then `member add`, then start it on an empty --data-dir with \
         --initial-cluster-state existing"
    )
}

/// How long a founding member asks the other initial members whether the cluster is new. Members that start together do
/// not respond to each other: they listen, and serve only when they know who they are.
const INITIAL_MEMBERS_TIMEOUT: Timeout = Timeout {
    retries: PATIENCE,
    silence: PATIENCE,
};

/// How long a joining member asks the members of its cluster. One that is replaying its log answers only afterwards.
const MEMBERS_TIMEOUT: Timeout = Timeout {
    retries: Duration::from_secs(5),
    silence: join::ROUND_TIMEOUT,
};

/// How long to keep waiting after the first answer, because other members may have a newer list.
const PATIENCE: Duration = Duration::from_millis(500);

/// The pause before the question is repeated: members that start together do not listen at the same moment.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
struct Timeout {
    /// For how long calls that fail are repeated.
    retries: Duration,
    /// How long a call may take.
    silence: Duration,
}

/// The cluster as one of its members describes it.
#[derive(Debug, Clone)]
struct DiscoveredCluster {
    cluster_id: u64,
    members: Vec<MemberInfo>,
}

/// Determines the member's identity. `stored` is the identity in its data directory, if it has one. In the state `auto`
/// it may also be the one with which the member has just joined.
pub(crate) fn bootstrap(
    config: &Config,
    stored: Option<&MemberIdentity>,
    dialer: &Dialer,
) -> Result<Bootstrap, BootstrapError> {
    match (stored, config.initial_cluster_state) {
        (stored, ClusterState::Auto) => from_managed(config, stored.expect("it has joined")),
        (Some(stored), _) => from_data(config, stored),
        (None, ClusterState::New) => bootstrap_new_cluster(config, dialer),
        (None, ClusterState::Existing) => join_cluster(config, dialer),
    }
}

/// A member with data ignores the flags of the first start, except to notice the data directory of another member.
fn from_data(config: &Config, stored: &MemberIdentity) -> Result<Bootstrap, BootstrapError> {
    let ids = ids(config);
    let owner = ids.members.iter().find(|(_, id)| **id == stored.member_id);
    if let Some((owner, _)) = owner
        && *owner != config.name
        && ids.members.contains_key(&config.name)
    {
        return Err(BootstrapError::DataOfOtherMember {
            owner: owner.clone(),
            name: config.name.clone(),
        });
    }
    tracing::info!(
        member_id = format!("{:x}", stored.member_id),
        cluster_id = format!("{:x}", stored.cluster_id),
        data_dir = %config.data_dir.display(),
        "server has already been initialized; --initial-cluster flags are ignored"
    );
    Ok(Bootstrap::new(stored.clone()))
}

/// The ids of such a member are random, so only the name shows whose data these are.
fn from_managed(config: &Config, identity: &MemberIdentity) -> Result<Bootstrap, BootstrapError> {
    if identity.name != config.name && config.initial_cluster.contains_key(&identity.name) {
        return Err(BootstrapError::DataOfOtherMember {
            owner: identity.name.clone(),
            name: config.name.clone(),
        });
    }
    Ok(Bootstrap::new(identity.clone()))
}

impl Bootstrap {
    /// A member that knows nothing but its identity.
    pub(crate) fn new(identity: MemberIdentity) -> Self {
        Self {
            identity,
            initial_members: BTreeMap::new(),
            known_members: Arc::new([]),
            recovered_members: Vec::new(),
            peer_urls: Vec::new(),
            fence: None,
        }
    }

    /// Whether this member was added as a learner, according to the members that it asked.
    pub(crate) fn joins_as_learner(&self) -> bool {
        let mut members = self.known_members.iter();
        members.any(|it| it.id == self.identity.member_id && it.is_learner)
    }

    /// Checks, at the first start after a restore, that the cluster is new. Identical restores produce identical ids,
    /// so this member may have voted and acknowledged writes after an earlier restore.
    pub(crate) fn check_restored(
        &self,
        mut members: BTreeMap<u64, Vec<String>>,
        dialer: &Dialer,
    ) -> Result<(), BootstrapError> {
        members.remove(&self.identity.member_id);
        let others: Vec<Url> = members
            .values()
            .flatten()
            .flat_map(|url| url.parse())
            .collect();
        check_first_start(&others, self.identity.member_id, dialer)
            .map(drop)
            .map_err(|error| match error {
                BootstrapError::AlreadyBootstrapped { .. } => BootstrapError::RestoredTwice,
                other => other,
            })
    }

    /// Repeats the first start of a member that has an identity but an empty raft log. The previous process exited in
    /// between, so the member has never voted or acknowledged anything. A joining member asks for the member list again
    /// and keeps waiting for its leader.
    pub(crate) fn repeat_first_start(&mut self, config: &Config, dialer: &Dialer) {
        if let Some(cluster) = &self.identity.joined {
            let members = cluster.members.iter();
            self.known_members = members
                .map(|(id, urls)| MemberInfo::unstarted(*id, urls.clone()))
                .collect();
            if cluster.is_initial {
                self.initial_members.clone_from(&cluster.members);
            }
            return;
        }
        if config.initial_cluster_state != ClusterState::New {
            let others = other_peer_urls(config);
            let found = discover(&others, dialer, MEMBERS_TIMEOUT);
            let mut clusters = found.into_iter().flat_map(|(clusters, _)| clusters);
            let own = |it: &DiscoveredCluster| it.cluster_id == self.identity.cluster_id;
            self.known_members = clusters
                .find(own)
                .map_or_else(Arc::default, |it| it.members.into());
            return;
        }
        let ids = |it: &MemberIdentity| (it.cluster_id, it.member_id);
        match from_flags(config) {
            Ok(first) if ids(&first.identity) == ids(&self.identity) => {
                self.initial_members = first.initial_members;
                self.known_members = first.known_members;
            }
            // The flags have changed since then, so they are ignored.
            Ok(_) | Err(_) => {}
        }
    }
}

/// Founds a cluster, unless another initial member knows that this member has started before. Then it has lost its
/// data, and with them its votes and the writes that it acknowledged, so it must not count as a member any more.
///
/// If nobody responds in time, the member starts. That is safe, because the others reject its new data directory (see
/// `core/src/member/membership/peer_directories.rs`). Asking first only refuses it before anything is written.
fn bootstrap_new_cluster(config: &Config, dialer: &Dialer) -> Result<Bootstrap, BootstrapError> {
    let bootstrap = from_flags(config)?;
    let MemberIdentity {
        cluster_id,
        member_id,
        ..
    } = bootstrap.identity;
    let clusters = check_first_start(&other_peer_urls(config), member_id, dialer)?;
    let own_cluster = clusters.iter().filter(|it| it.cluster_id == cluster_id);
    let mut resolver = Resolver::new(Duration::ZERO);
    let mut listed = own_cluster.filter_map(|it| find_own_id(config, it, &mut resolver).ok());
    match listed.find(|id| *id != member_id) {
        Some(id) => Err(BootstrapError::AddedAnew { id }),
        None => Ok(bootstrap),
    }
}

/// Returns what the members that responded know.
fn check_first_start(
    others: &[Url],
    id: u64,
    dialer: &Dialer,
) -> Result<Vec<DiscoveredCluster>, BootstrapError> {
    if others.is_empty() {
        return Ok(Vec::new());
    }
    let (clusters, _) = discover(others, dialer, INITIAL_MEMBERS_TIMEOUT)?;
    reject_if_started(&clusters, id)?;
    Ok(clusters)
}

/// Asks until a member answers. Returns the clusters, and the errors of the other URLs. It fails if only etcd answers.
fn discover(
    urls: &[Url],
    dialer: &Dialer,
    timeout: Timeout,
) -> Result<(Vec<DiscoveredCluster>, Vec<String>), BootstrapError> {
    let deadline = Instant::now() + timeout.retries;
    let cluster_of = |answer: &Answer| {
        // A member that has no log yet may not know the members.
        let standing = answer.standing().filter(|it| !it.members.is_empty())?;
        let (cluster_id, members) = (standing.history.cluster_id, standing.members.clone());
        Some(DiscoveredCluster {
            cluster_id,
            members,
        })
    };
    loop {
        let question = (Question::default(), to_strings(urls).into_iter().collect());
        let (limits, is_enough) = ((timeout.silence, PATIENCE), |it: &_| {
            cluster_of(it).is_some()
        });
        let mut round = block_on(join::ask_all(question, dialer, limits, is_enough))?;
        let mut clusters = Vec::new();
        for (url, answer) in &round.answers {
            match cluster_of(answer) {
                Some(cluster) => clusters.push(cluster),
                None => round.errors.push(format!(
                    "{url}: it is waiting to join the cluster, and its log says why"
                )),
            }
        }
        match round.errors.iter().find(|it| it.ends_with(IS_ETCD)) {
            Some(error) if clusters.is_empty() => {
                return Err(BootstrapError::EtcdPeer(error.clone()));
            }
            _ if !clusters.is_empty() || Instant::now() >= deadline => {
                return Ok((clusters, round.errors));
            }
            _ => std::thread::sleep(RETRY_PAUSE),
        }
    }
}

fn from_flags(config: &Config) -> Result<Bootstrap, BootstrapError> {
    check_advertised(config, DNS_TIMEOUT)?;
    let ids = ids(config);
    let member_id = own_id(config, &ids)?;
    let initial_members: BTreeMap<u64, Vec<String>> = config
        .initial_cluster
        .iter()
        .filter_map(|(name, urls)| Some((*ids.members.get(name)?, to_strings(urls))))
        .collect();
    let known_members = initial_members
        .iter()
        .map(|(id, urls)| MemberInfo::unstarted(*id, urls.clone()));
    Ok(Bootstrap {
        known_members: known_members.collect(),
        initial_members,
        ..Bootstrap::new(MemberIdentity::new(
            ids.cluster_id,
            member_id,
            config.name.clone(),
        ))
    })
}

fn join_cluster(config: &Config, dialer: &Dialer) -> Result<Bootstrap, BootstrapError> {
    // As in etcd, only the cluster's own list counts, and the advertised URLs are not compared.
    config.listed_peer_urls()?;
    let others = other_peer_urls(config);
    if others.is_empty() {
        return Err(BootstrapError::NoOtherMember);
    }
    let (clusters, failed) = discover(&others, dialer, MEMBERS_TIMEOUT)?;
    let (member_id, cluster) = choose_cluster(config, clusters, failed)?;
    Ok(Bootstrap {
        known_members: cluster.members.into(),
        ..Bootstrap::new(MemberIdentity::new(
            cluster.cluster_id,
            member_id,
            config.name.clone(),
        ))
    })
}

/// The first response that lists this member, and its id there. Other responses may come from members that are behind.
/// If any response says that this member has started before, that counts.
fn choose_cluster(
    config: &Config,
    clusters: Vec<DiscoveredCluster>,
    failed: Vec<String>,
) -> Result<(u64, DiscoveredCluster), BootstrapError> {
    let (mut first_error, mut resolver) = (None, Resolver::new(DNS_TIMEOUT));
    for cluster in &clusters {
        let found = find_own_id(config, cluster, &mut resolver)
            .and_then(|id| reject_if_started(&clusters, id).map(|()| (id, cluster.clone())));
        match found {
            Ok(found) => return Ok(found),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or(BootstrapError::NoResponse { failed }))
}

/// A member has a name and client URLs from its first start on.
fn reject_if_started(clusters: &[DiscoveredCluster], id: u64) -> Result<(), BootstrapError> {
    let mut members = clusters.iter().flat_map(|cluster| &cluster.members);
    let started = |it: &&MemberInfo| !it.name.is_empty() || !it.client_urls.is_empty();
    match members.find(|it| it.id == id && started(it)) {
        Some(MemberInfo { name, .. }) => Err(BootstrapError::AlreadyBootstrapped {
            id,
            name: name.clone(),
        }),
        None => Ok(()),
    }
}

/// The id of this member in the cluster. Every member of `--initial-cluster` must be there with the same peer URLs.
fn find_own_id(
    config: &Config,
    cluster: &DiscoveredCluster,
    resolver: &mut Resolver,
) -> Result<u64, BootstrapError> {
    let members = &cluster.members;
    if config.initial_cluster.len() != members.len() {
        return Err(BootstrapError::CountDiffers {
            listed: config.initial_cluster.len(),
            members: members.clone(),
        });
    }
    let parsed = |it: &MemberInfo| {
        (
            it.id,
            sorted(it.peer_urls.iter().flat_map(|url| url.parse()).collect()),
        )
    };
    let mut unmatched: Vec<(u64, Vec<Url>)> = members.iter().map(parsed).collect();
    let mut listed: Vec<_> = config.initial_cluster.iter().collect();
    // Equal texts are matched first, so that only the remaining names have to be resolved.
    listed.sort_by_key(|(_, urls)| unmatched.iter().all(|it| it.1 != **urls));
    let mut own = None;
    for (name, urls) in listed {
        let same = unmatched.iter().position(|it| it.1 == *urls);
        let same = same.or_else(|| {
            unmatched
                .iter()
                .position(|it| resolver.are_same(&it.1, urls))
        });
        let Some(same) = same else {
            return Err(BootstrapError::Unmatched {
                name: name.clone(),
                urls: to_strings(urls).join(","),
                members: members.clone(),
            });
        };
        let (id, _) = unmatched.remove(same);
        if *name == config.name {
            own = Some(id);
        }
    }
    own.ok_or_else(|| ConfigError::NotInInitialCluster(config.name.clone()).into())
}

fn other_peer_urls(config: &Config) -> Vec<Url> {
    let members = config.initial_cluster.iter();
    let others = members.filter(|(name, _)| **name != config.name);
    others.flat_map(|(_, urls)| urls.iter().cloned()).collect()
}

fn ids(config: &Config) -> ClusterIds {
    ids::initial_ids(&config.initial_cluster, &config.initial_cluster_token)
}

fn own_id(config: &Config, ids: &ClusterIds) -> Result<u64, ConfigError> {
    let id = ids.members.get(&config.name).copied();
    id.ok_or_else(|| ConfigError::NotInInitialCluster(config.name.clone()))
}

fn to_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

fn sorted(mut urls: Vec<Url>) -> Vec<Url> {
    urls.sort_unstable();
    urls
}

/// The number of members, and each with its name and peer URLs.
fn describe(members: &[MemberInfo]) -> String {
    let each = members.iter().map(|member| {
        let name = match member.name.as_str() {
            "" => "(not started)",
            name => name,
        };
        format!("{name}={}", member.peer_urls.join(","))
    });
    format!("{}: {}", members.len(), each.collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, Action};

    fn joining() -> Config {
        let flags = "--name=b --initial-cluster=a=http://a:1,b=http://b:1 --initial-cluster-state=existing \
                     --listen-peer-urls=http://127.0.0.1:1 --initial-advertise-peer-urls=http://b:1";
        let startup = config::parse(
            flags.split_whitespace().map(Into::into),
            std::iter::empty(),
            None,
            |_| Err(io::ErrorKind::NotFound.into()),
        );
        let Action::Run(config) = startup.expect("flags").action else {
            panic!("the flags start a server");
        };
        *config
    }

    /// A response that lists these members, each with its id, its name and its host.
    fn response(members: &[(u64, &str, &str)]) -> DiscoveredCluster {
        let members = members.iter().map(|(id, name, host)| MemberInfo {
            id: *id,
            name: (*name).to_owned(),
            peer_urls: vec![format!("http://{host}:1")],
            client_urls: Vec::new(),
            is_learner: false,
        });
        DiscoveredCluster {
            cluster_id: 7,
            members: members.collect(),
        }
    }

    fn choose(responses: &[&DiscoveredCluster]) -> Result<u64, String> {
        let responses = responses.iter().map(|it| (*it).clone()).collect();
        let chosen = choose_cluster(&joining(), responses, vec!["a: silent".to_owned()]);
        chosen.map(|it| it.0).map_err(|error| error.to_string())
    }

    #[test]
    fn a_joining_member_ignores_responses_of_members_that_are_behind() {
        let before = response(&[(1, "a", "a")]);
        let removed = response(&[(1, "a", "a"), (2, "b", "b")]);
        let added = response(&[(1, "a", "a"), (3, "", "b")]);
        let started = response(&[(1, "a", "a"), (3, "b", "b")]);
        for behind in [&before, &removed, &response(&[])] {
            assert_eq!(choose(&[behind, &added]), Ok(3));
            assert_eq!(choose(&[&added, behind]), Ok(3));
        }
        for responses in [[&added, &started], [&started, &added]] {
            let error = choose(&responses).expect_err("it has lost its data");
            assert!(
                error.starts_with("member 3 has already been bootstrapped"),
                "{error}"
            );
        }
        let error = choose(&[&before]).expect_err("it was not added");
        assert!(error.contains("member count is unequal"), "{error}");
        let error = choose(&[]).expect_err("nobody responds");
        assert!(
            error.contains("cannot fetch cluster info from peer urls: a: silent"),
            "{error}"
        );
    }
}
