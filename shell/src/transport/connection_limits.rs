//! Limits the number of connections, so that the WAL never runs out of file descriptors.

/// Connections from other members, over all peer URLs: two of each, and attempts beside them. The limit is higher where
/// the system allows many files.
const INBOUND_MIN: usize = 64;

/// Connections to other members, attempts included: some 18 for each that does not answer. The limit is higher where
/// the system allows many files.
const OUTBOUND_MIN: usize = 80;

/// The fraction of all files that each of these two may have where that is more: one in so many.
const FILES_PER_PEER_CONNECTION: usize = 32;

/// Connections to processes that are no members, or none yet.
const OUTBOUND_TO_NON_MEMBERS: usize = 16;

/// Connections that may only check the health. They are served even when clients have taken all others.
const HEALTH: usize = 32;

/// Files of the WAL, of checkpoints, of DNS lookups and of the process itself. Every other use has a limit, so these
/// are always free.
const OWN_FILES: usize = 108;

/// The files that are reserved at least.
const RESERVED_MIN: usize =
    INBOUND_MIN + OUTBOUND_MIN + OUTBOUND_TO_NON_MEMBERS + HEALTH + OWN_FILES;

/// The number of files if the system has no limit, or cannot be asked.
const UNLIMITED: u64 = 1 << 20;

/// The maximum numbers of open connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionLimits {
    pub(crate) clients: usize,
    /// Connections that are allowed only health checks.
    pub(crate) health: usize,
    pub(crate) peers: PeerConnectionLimits,
    /// The value files that stay open.
    pub(crate) value_files: usize,
}

/// The maximum numbers of open peer connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PeerConnectionLimits {
    pub(crate) inbound: usize,
    /// Outgoing connections to members, including attempts in progress.
    pub(crate) outbound: usize,
    /// Outgoing connections to processes that are not members.
    pub(crate) outbound_to_non_members: usize,
}

impl ConnectionLimits {
    /// The limits where so many files may be open; `None` if nothing is left for clients.
    fn for_files(files: usize) -> Option<Self> {
        let peers = PeerConnectionLimits {
            inbound: INBOUND_MIN.max(files / FILES_PER_PEER_CONNECTION),
            outbound: OUTBOUND_MIN.max(files / FILES_PER_PEER_CONNECTION),
            outbound_to_non_members: OUTBOUND_TO_NON_MEMBERS,
        };
        let peer_connections = peers.inbound + peers.outbound + peers.outbound_to_non_members;
        let value_files = files.saturating_sub(RESERVED_MIN) / 8;
        let reserved = peer_connections + HEALTH + OWN_FILES + value_files;
        Some(Self {
            clients: files.checked_sub(reserved).filter(|clients| *clients > 0)?,
            health: HEALTH,
            peers,
            value_files,
        })
    }
}

/// The system's limit on open files leaves none for clients.
#[derive(Debug, thiserror::Error)]
#[error(
    "only {limit} files may be open at a time, and {RESERVED_MIN} of them are needed for the WAL and for peer \
     connections; raise the limit with `ulimit -n`, or with LimitNOFILE= in the systemd unit"
)]
pub struct TooFewFiles {
    limit: u64,
}

/// Raises the limit on open files as far as this process is allowed to, and derives the connection limits from it.
///
/// # Errors
/// Fails if the limit is too low for even one client.
pub(crate) fn raise_file_limit() -> Result<ConnectionLimits, TooFewFiles> {
    let limit = raise();
    let files = usize::try_from(limit).unwrap_or(usize::MAX);
    ConnectionLimits::for_files(files).ok_or(TooFewFiles { limit })
}

fn raise() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let Some(current) = current else {
        return UNLIMITED;
    };
    // macOS reports no maximum, but refuses more than `kern.maxfilesperproc`.
    let halved = std::iter::successors(maximum.or(Some(UNLIMITED)), |it| Some(it / 2));
    let is_accepted = |wanted: &u64| {
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: Some(*wanted),
                maximum,
            },
        )
        .is_ok()
    };
    let limit = halved.take_while(|it| *it > current).find(is_accepted);
    if limit.is_none() && maximum.unwrap_or(UNLIMITED) > current {
        tracing::warn!(limit = current, "cannot raise the limit on open files");
    }
    limit.unwrap_or(current)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::process::{Resource, getrlimit};

    use super::*;

    #[test]
    fn the_file_limit_is_raised_and_clients_do_not_get_all_files() {
        let limits = raise_file_limit().expect("the tests may open some files");
        let files = getrlimit(Resource::Nofile);
        assert_eq!(files.current, files.maximum);
        let all = usize::try_from(files.maximum.unwrap_or(UNLIMITED)).expect("a number of files");
        assert_eq!(ConnectionLimits::for_files(all), Some(limits));
        assert!(limits.clients <= all - RESERVED_MIN);
    }

    #[test]
    fn all_connections_together_leave_enough_files_for_the_wal() {
        assert_eq!(ConnectionLimits::for_files(RESERVED_MIN), None);
        for files in [RESERVED_MIN + 1, 1024, 4096, 65_536, 1 << 20, usize::MAX] {
            let ConnectionLimits {
                clients,
                health,
                peers,
                value_files,
            } = ConnectionLimits::for_files(files).expect("room for a client");
            let peers = peers.inbound + peers.outbound + peers.outbound_to_non_members;
            assert_eq!(clients + health + peers + value_files + OWN_FILES, files);
            assert!(clients > 0 && peers >= INBOUND_MIN + OUTBOUND_MIN);
        }
    }
}
