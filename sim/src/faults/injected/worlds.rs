//! Parameter overrides for the injected faults that few random worlds would expose.

pub(super) const LEASES_RETURN: &[(&str, u64)] = &[
    ("key_clients", 12),
    ("crash_permille", 0),
    ("lease_clients", 12),
    ("message_ms_max", 40),
    ("pause_ms_max", 1),
    ("watch_clients", 0),
];

/// These faults show up in the final phase, so the fault phase is kept short.
pub(super) const WIPES: &[(&str, u64)] =
    &[("wiped_members", 1), ("members", 3), ("fault_phase", 2000)];
pub(super) const CORRUPTS: &[(&str, u64)] = &[
    ("corrupt_members", 1),
    ("members", 3),
    ("fault_phase", 2000),
];

/// More keys than one step of a delete handles.
pub(super) const MANY_KEYS: &[(&str, u64)] =
    &[("keys", 150), ("pause_ms_max", 10), ("size_seed", 3)];

/// Few writes and many lost messages, so that a removed member has a long log and does not learn of its removal.
pub(super) const LEADERS_LEAVE: &[(&str, u64)] = &[
    ("membership_clients", 5),
    ("key_clients", 1),
    ("pause_ms_max", 400),
    ("fault_phase", 40_000),
    ("size_seed", 0),
    ("constants_seed", 0),
    ("start_crash_permille", 0),
    ("older_release_permille", 0),
    ("transfer_clients", 0),
    ("lease_clients", 0),
    ("lock_clients", 0),
    ("auth_clients", 0),
    ("tenant_clients", 0),
    ("watch_clients", 0),
    ("watch_resume_clients", 0),
    ("alarm_clients", 0),
    ("invalid_clients", 0),
    ("backup_clients", 0),
    ("sticky_read_clients", 0),
    ("disk_restarts", 0),
    ("hung_disk_ms", 0),
    ("connections", 0),
    ("members", 5),
    ("crash_permille", 40),
    ("down_ms_max", 20),
    ("sync_ms_max", 4),
    ("message_ms_max", 5),
    ("loss_permille", 200),
    ("silent_loss", 1),
];

/// Learners are added, and leaders promote them without a request.
pub(super) const PROMOTES: &[(&str, u64)] =
    &[("auto_promote_learners", 1), ("membership_clients", 2)];

/// Clients abandon and repeat many lock calls.
pub(super) const LOCKS: &[(&str, u64)] = &[("lock_clients", 3), ("pause_ms_max", 20)];
