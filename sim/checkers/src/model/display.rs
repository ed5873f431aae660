//! Formats requests and changes for failure messages.

use std::fmt;

use super::{KeyChange, Op};

impl Op {
    fn fmt_lock_op(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Campaign { name, lease, .. } => {
                write!(f, "campaign for {} with lease {lease}", text(name))
            }
            Op::Resign { claim, revision } => {
                write!(f, "release the lock key {}@{revision}", text(claim))
            }
            Op::PutAsOwner {
                claim,
                revision,
                key,
                value,
            } => {
                let (claim, key, value) = (text(claim), text(key), text(value));
                write!(f, "if the lock key is {claim}@{revision} put {key}={value}")
            }
            _ => Ok(()),
        }
    }

    fn fmt_lease_op(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Grant { id, ttl_seconds } => write!(f, "grant lease {id} for {ttl_seconds}s"),
            Op::Revoke { id } => write!(f, "revoke lease {id}"),
            Op::Renew { id } => write!(f, "renew lease {id}"),
            Op::TimeToLive { id } => write!(f, "query lease {id}"),
            Op::Leases => f.write_str("list the leases"),
            _ => Ok(()),
        }
    }
}

/// Bytes as text, shortened if they are long.
pub(super) fn text(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=20 => bytes.escape_ascii().to_string(),
        length => format!("{}…({length} bytes)", bytes[..12].escape_ascii()),
    }
}

/// Formats the changes of a revision, with every field that can distinguish two records of a key.
pub(crate) fn changes_in_words(changes: &[KeyChange]) -> String {
    let words = |(key, record): &KeyChange| match record {
        None => format!("delete {}", text(key)),
        Some(record) => format!(
            "put {}={} (version {}, created at {}, modified at {}, lease {})",
            text(key),
            text(&record.value),
            record.version,
            record.create_revision,
            record.mod_revision,
            record.lease
        ),
    };
    let words: Vec<String> = changes.iter().map(words).collect();
    format!("[{}]", words.join(", "))
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Put { key, value, lease } => {
                write!(f, "put {}={}", text(key), text(value))?;
                if *lease != 0 {
                    write!(f, " on lease {lease}")?;
                }
                Ok(())
            }
            Op::Delete { key, end } => write!(f, "delete [{}, {})", text(key), text(end)),
            Op::Txn {
                guards,
                puts,
                deletes,
            } => {
                f.write_str("if")?;
                let tell = |(key, at): &(Vec<u8>, i64)| format!(" {}@{at}", text(key));
                guards.iter().try_for_each(|it| f.write_str(&tell(it)))?;
                for (key, value) in puts {
                    write!(f, " put {}={}", text(key), text(value))?;
                }
                let tell = |key: &Vec<u8>| format!(" delete {}", text(key));
                deletes.iter().try_for_each(|it| f.write_str(&tell(it)))
            }
            Op::Read {
                key,
                end,
                revision,
                serializable,
            } => {
                let how = if *serializable { " serializable" } else { "" };
                write!(f, "read [{}, {}) @{revision}{how}", text(key), text(end))
            }
            Op::Compact { revision, physical } => {
                let how = if *physical { " physically" } else { "" };
                write!(f, "compact {revision}{how}")
            }
            Op::ReadAndPut {
                key,
                end,
                revision,
                to,
                value,
            } => {
                let (key, end, to, value) = (text(key), text(end), text(to), text(value));
                write!(f, "read [{key}, {end}) @{revision} and put {to}={value}")
            }
            Op::PutAndDelete { key, value } => {
                let (key, value) = (text(key), text(value));
                write!(f, "put {key}={value} and delete all from {key} on")
            }
            Op::PutAndRead { key, end, value } => {
                let (key, end, value) = (text(key), text(end), text(value));
                write!(f, "put {key}={value} and read [{key}, {end})")
            }
            Op::ReadTxn(read_txn) => read_txn.fmt(f),
            Op::Range(range_query) => range_query.fmt(f),
            Op::Campaign { .. } | Op::Resign { .. } | Op::PutAsOwner { .. } => self.fmt_lock_op(f),
            Op::Grant { .. }
            | Op::Revoke { .. }
            | Op::Renew { .. }
            | Op::TimeToLive { .. }
            | Op::Leases => self.fmt_lease_op(f),
            Op::Change(change) => write!(f, "change: {change:?}"),
            Op::List { serializable: true } => f.write_str("list the members, serializable"),
            Op::List { .. } => f.write_str("list the members"),
            Op::Transfer { to } => write!(f, "transfer leadership to m{to}"),
        }
    }
}
