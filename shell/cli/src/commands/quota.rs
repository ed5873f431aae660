//! `metastore quota`: manages the space quotas of prefixes and the rate limits of users.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use anyhow::{Context, Result, ensure};
use indicatif::{BinaryBytes, DecimalBytes};
use metastore_proto::metastorepb::{PrefixQuota, Quotas, QuotasResponse, RateLimit};

use super::connection::ClusterFlags;
use super::text;

/// Limit the space that a prefix uses, or the request rate of a user
#[derive(clap::Args)]
pub(super) struct Quota {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Limit the space of all keys with a prefix, including their history
    Set {
        /// The key prefix, such as /registry/events/
        prefix: OsString,
        /// The quota, such as 200MB or 1.5GiB
        #[arg(value_parser = size)]
        size: u64,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Remove the quota of a prefix
    Remove {
        /// The prefix, exactly as it was set
        prefix: OsString,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Limit the rate at which a user may start calls on each member
    SetRate {
        /// A user, or the common name of a certificate
        #[arg(value_name = "USER")]
        name: String,
        /// Calls per second
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        rate: u32,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Remove the rate limit of a user
    RemoveRate {
        /// The user, exactly as it was set
        #[arg(value_name = "USER")]
        name: String,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// List all quotas and rate limits, and the space in use
    List {
        #[command(flatten)]
        cluster: ClusterFlags,
    },
}

impl Quota {
    pub(super) async fn run(self) -> Result<()> {
        let of_prefix = |prefix: OsString, bytes| Quotas {
            prefixes: vec![PrefixQuota {
                prefix: prefix.into_vec(),
                bytes,
            }],
            users: Vec::new(),
        };
        let of_user = |user, calls_per_second| Quotas {
            prefixes: Vec::new(),
            users: vec![RateLimit {
                user,
                calls_per_second,
            }],
        };
        let (change, cluster) = match self.action {
            Action::Set {
                prefix,
                size,
                cluster,
            } => (of_prefix(prefix, size), cluster),
            Action::Remove { prefix, cluster } => (of_prefix(prefix, 0), cluster),
            Action::SetRate {
                name,
                rate,
                cluster,
            } => (of_user(name, rate), cluster),
            Action::RemoveRate { name, cluster } => (of_user(name, 0), cluster),
            Action::List { cluster } => (Quotas::default(), cluster),
        };
        // Only Admin calls are made here, so that a rate limit on this user cannot prevent its own removal.
        let client = cluster.credentials.client(&cluster.endpoints)?;
        check_removal(&client.call_any(&Quotas::default()).await?, &change)?;
        print(&client.call(&change).await?);
        let has_star = |it: &PrefixQuota| it.bytes > 0 && it.prefix.ends_with(b"*");
        if change.prefixes.iter().any(has_star) {
            eprintln!("The * is a literal part of the prefix, not a wildcard.");
        }
        Ok(())
    }
}

/// Rejects the removal of a quota that does not exist, so that a mistyped name does not look like a success.
fn check_removal(now: &QuotasResponse, change: &Quotas) -> Result<()> {
    let has_prefix =
        |it: &PrefixQuota| it.bytes > 0 || now.prefixes.iter().any(|now| now.prefix == it.prefix);
    let has_user =
        |it: &RateLimit| it.calls_per_second > 0 || now.users.iter().any(|now| now.user == it.user);
    ensure!(
        change.prefixes.iter().all(has_prefix) && change.users.iter().all(has_user),
        "there is no such quota; see `metastore quota list`"
    );
    Ok(())
}

fn print(quotas: &QuotasResponse) {
    let prefixes = quotas.prefixes.iter().map(|it| {
        // Show decimal or binary units, whichever the quota was probably set in.
        let show = |bytes| match it.allowed_bytes % 1000 {
            0 => DecimalBytes(bytes).to_string(),
            _ => BinaryBytes(bytes).to_string(),
        };
        let [used, allowed] = [it.used_bytes, it.allowed_bytes].map(show);
        let percent = it.used_bytes * 100 / it.allowed_bytes.max(1);
        [text::key(&it.prefix), used, allowed, format!("{percent}%")]
    });
    let users = quotas
        .users
        .iter()
        .map(|it| [text::name(&it.user), it.calls_per_second.to_string()]);
    let tables = [
        text::table(["PREFIX", "USED ", "ALLOWED ", "FULL "], prefixes),
        text::table(["USER", "CALLS PER SECOND "], users),
    ];
    let tables = tables.iter().filter(|it| it.len() > 1);
    let tables = Vec::from_iter(tables.map(|it| it.join("\n")));
    match tables.is_empty() {
        true => say!("There are no quotas."),
        false => say!("{}", tables.join("\n\n")),
    }
}

/// Parses a number of bytes, with an optional decimal or binary unit.
fn size(text: &str) -> Result<u64> {
    const EXAMPLE: &str = "write it as 200MB, 1.5GiB, or in bytes";
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = unit.to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (letter, base) = unit
        .strip_suffix('i')
        .map_or((unit, 1000_u128), |it| (it, 1024));
    let power = ["", "k", "m", "g", "t"]
        .into_iter()
        .zip(0..)
        .find(|it| it.0 == letter);
    let (whole, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
    let digits: u64 = format!("{whole}{fraction}").parse().ok().context(EXAMPLE)?;
    let divisor = 10_u128.saturating_pow(fraction.len().try_into()?);
    let bytes = u128::from(digits) * base.pow(power.context(EXAMPLE)?.1) / divisor;
    ensure!(
        bytes > 0,
        "a quota must be at least 1 byte; use `metastore quota remove` to remove one"
    );
    bytes.try_into().context("the size is too large")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        let good = ["7", "200MB", "1.5GiB", "2 kb", "1Mi"].map(|it| size(it).unwrap());
        assert_eq!(good, [7, 200_000_000, 3 << 29, 2000, 1 << 20]);
        for bad in ["", "MB", "0", "-1", "1.2.3", "5XB", "0.1", "99999999999TB"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }
}
