//! What may break a rule, and why. Lists only get shorter.

use crate::imports::Exception;

/// Functions longer than a function may be, as `path::name`, with their exact lengths.
pub(crate) const LONG_FUNCTIONS: &[(&str, usize)] = &[
    (
        "core/raft/src/runtime/tests/cost.rs::cost_of_the_hot_paths",
        77,
    ),
    (
        "shell/tests/api/errors/cases.rs::errors_of_single_requests",
        92,
    ),
    (
        "shell/tests/api/errors/cases.rs::errors_of_transactions",
        148,
    ),
    (
        "shell/src/config/tests/flags.rs::malformed_command_lines_end_with_their_code",
        72,
    ),
];

/// Imports from outside a folder's world.
pub(crate) const IMPORTS: &[Exception] = &[
    Exception {
        file: "shell/src/access_log/entry.rs",
        path: "std::time::SystemTime",
        why: "a record says when its call ended; nothing is decided by it",
    },
    Exception {
        file: "shell/src/traces.rs",
        path: "std::time::SystemTime",
        why: "spans are dated by the wall clock; nothing is decided by it",
    },
    Exception {
        file: "shell/src/auth/jwt.rs",
        path: "std::time::SystemTime",
        why: "a JWT names its end by the wall clock",
    },
    Exception {
        file: "shell/src/services/cluster.rs",
        path: "std::time::SystemTime",
        why: "part of what an id of a new member is made of, as etcd makes it; a taken id is refused",
    },
    Exception {
        file: "core/raft/src/runtime/wake.rs",
        path: "std::thread",
        why: "asserts that a waker is used on the executor's own thread; starts none",
    },
    Exception {
        file: "core/raft/src/runtime/tests.rs",
        path: "std::thread",
        why: "shows that a waker refuses a second thread",
    },
    Exception {
        file: "core/raft/src/runtime/tests/cost.rs",
        path: "std::time::Instant",
        why: "an ignored test that measures",
    },
    Exception {
        file: "core/store/src/mvcc/work/tests/cost.rs",
        path: "std::time::Instant",
        why: "an ignored test that measures",
    },
];

/// Roots of crates that cannot forbid unsafe code.
pub(crate) const UNSAFE_CRATES: &[(&str, &str)] = &[
    (
        "tools/links/src/lib.rs",
        "asks the kernel which process owns a socket",
    ),
    (
        "shell/allocator/src/lib.rs",
        "calls functions of mimalloc that have no safe binding",
    ),
    (
        "shell/x509/src/lib.rs",
        "calls AWS-LC's verifier of certificates, which has no safe bindings",
    ),
    (
        "benches/src/main.rs",
        "asks the kernel for a scheduling class",
    ),
    (
        "shell/tests/support/src/lib.rs",
        "sets limits of a child between its fork and its exec",
    ),
];
