//! `metastore who`: queries the access logs of all members.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use anyhow::{Result, bail};
use chrono::{DateTime, SecondsFormat};
use indicatif::BinaryBytes;
use metastore_proto::etcdserverpb::MemberListRequest;
use metastore_proto::metastorepb::access::Action;
use metastore_proto::metastorepb::list_accesses_request::Kind;
use metastore_proto::metastorepb::{
    Access, KeyHistoryRequest, KeyHistoryResponse, KeyVersion, ListAccessesRequest,
    ListAccessesResponse,
};
use serde_json::json;

use super::connection::ClusterFlags;
use super::text;

/// Show who changed a key, according to the --access-log of all members
#[derive(clap::Args)]
pub(super) struct Who {
    /// The key to look up
    #[arg(value_name = "KEY", required_unless_present_any = ["all", "slow", "reads"])]
    name: Option<OsString>,
    /// Look up all keys that begin with KEY
    #[arg(long, requires = "name")]
    prefix: bool,
    /// Show changes of all keys, and of leases, users and alarms
    #[arg(long, conflicts_with = "name")]
    all: bool,
    /// Show reads, watches and rejected writes instead of changes
    #[arg(long)]
    reads: bool,
    /// Show recent slow or expensive calls instead of changes
    #[arg(long, conflicts_with = "reads")]
    slow: bool,
    /// Show at most this many records, taking the newest
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// The output format. json prints one object per line
    #[arg(long, short, default_value = "table", value_parser = ["table", "json"])]
    write_out: String,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Who {
    pub(super) async fn run(self) -> Result<()> {
        let client = self.cluster.connect().await?;
        let kind = match (self.slow, self.reads) {
            (true, _) => Kind::Slow,
            (_, true) => Kind::Reads,
            _ => Kind::Changes,
        };
        let key = self.name.unwrap_or_default().into_vec();
        // Read the history before the records. Otherwise a change between the two calls would seem to have no record.
        let mut history = KeyHistoryResponse::default();
        let is_of_one_key = kind == Kind::Changes && !key.is_empty() && !self.prefix;
        if is_of_one_key {
            history = client
                .call_once(&KeyHistoryRequest {
                    revision: 0,
                    key: key.clone(),
                })
                .await?;
        }
        let request = ListAccessesRequest {
            kind: kind.into(),
            key,
            is_prefix: self.prefix,
            limit: self.limit,
        };
        let ListAccessesResponse { accesses, missing } = client.call_once(&request).await?;
        let reasons = missing
            .iter()
            .map(|it| format!("{}: {}", text::name(&it.member), it.reason));
        let reasons = Vec::from_iter(reasons);
        let members = client.call_once(&MemberListRequest::default()).await?;
        if missing.len() >= members.members.len() {
            bail!("{}", reasons.join("; "));
        }
        match self.write_out.as_str() {
            "json" => accesses.iter().for_each(|it| say!("{}", to_json(it))),
            _ if accesses.is_empty() => {
                say!("None of the members that responded has a record of such a call.")
            }
            _ => say!("{}", table(&accesses).join("\n")),
        }
        let is_cut = accesses.len() == self.limit as usize;
        if let Some(note) = without_record(&history.versions, &accesses, is_cut) {
            eprintln!("{note}");
        }
        if is_of_one_key && history.versions.first().is_none_or(|it| it.is_deleted) {
            eprintln!(
                "This key does not exist now. Add --prefix to look up all keys that begin with it."
            );
        }
        if is_cut {
            eprintln!(
                "Only the newest {} records are shown. Raise --limit to see more.",
                self.limit
            );
        }
        for reason in reasons {
            eprintln!("The records of one member are missing. {reason}");
        }
        Ok(())
    }
}

fn time(access: &Access) -> String {
    let time = DateTime::from_timestamp_micros(access.unix_micros).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

fn table(accesses: &[Access]) -> Vec<String> {
    let row = |access: &Access| {
        let [user, address, member] = text::client(access.client.as_ref());
        let revision = match access.revision {
            0 => "-".into(),
            revision => revision.to_string(),
        };
        let took = text::seconds(f64::from(access.duration_micros) / 1e6);
        let size = BinaryBytes(access.response_bytes.into()).to_string();
        [
            time(access),
            revision,
            user,
            address,
            member,
            text::name(&access.method),
            took,
            access.keys.to_string(),
            size,
            what(access),
        ]
    };
    let head = [
        "TIME",
        "REVISION ",
        "USER",
        "FROM",
        "MEMBER",
        "METHOD",
        "TOOK ",
        "KEYS ",
        "RESPONSE ",
        "WHAT",
    ];
    text::table(head, accesses.iter().map(row))
}

fn what(access: &Access) -> String {
    let cut = if access.is_truncated {
        " (truncated)"
    } else {
        ""
    };
    let keys = text::range(&access.key, &access.range_end) + cut;
    let what = match (access.action(), access.lease) {
        (Action::Read, _) => format!("read {keys}"),
        (Action::Watch, _) => format!("watch {keys}"),
        (Action::Put, 0) => format!("put {keys}"),
        (Action::Put, lease) => format!("put {keys} with lease {lease:x}"),
        (Action::Delete, _) => format!("delete {keys}"),
        (Action::Many, _) => format!("change some of {keys}"),
        (Action::Revoke, lease) => format!("revoke lease {lease:x}"),
        (Action::Other, 0) => "-".into(),
        (Action::Other, lease) => format!("grant lease {lease:x}"),
    };
    match access.code.as_str() {
        "OK" => what,
        code @ ("Canceled" | "Unavailable") => format!("{what}: result unknown ({code})"),
        code => format!("{what}: {code}"),
    }
}

fn to_json(access: &Access) -> serde_json::Value {
    let client = access.client.clone().unwrap_or_default();
    json!({
        "time": time(access),
        "revision": access.revision,
        "user": client.user,
        "address": client.address,
        "member": client.member,
        "method": access.method,
        "action": access.action().as_str_name(),
        "key": text::key(&access.key),
        "range_end": text::key(&access.range_end),
        "is_truncated": access.is_truncated,
        "lease": format!("{:x}", access.lease),
        "code": access.code,
        "duration_micros": access.duration_micros,
        "keys": access.keys,
        "response_bytes": access.response_bytes,
    })
}

/// Describes the newest change of a key that has no record. `is_cut` is true if `--limit` left out older records.
fn without_record(versions: &[KeyVersion], accesses: &[Access], is_cut: bool) -> Option<String> {
    let revisions = || accesses.iter().map(|it| it.revision).filter(|it| *it > 0);
    let oldest = revisions().min().filter(|_| is_cut).unwrap_or(0);
    let has_none = |it: &KeyVersion| {
        it.revision > oldest && revisions().all(|revision| revision != it.revision)
    };
    let newest = versions.iter().position(has_none)?;
    let (version, before) = (&versions[newest], versions.get(newest + 1));
    let cause = match before.map_or(0, |it| it.lease) {
        lease if lease != 0 && version.is_deleted => {
            format!(
                " That revision deleted the key. Its lease {lease:x} has probably expired, unless the key belonged to \
                 a Lock or Campaign call that its client abandoned."
            )
        }
        _ => String::new(),
    };
    let revision = version.revision;
    Some(format!("There is no record of revision {revision}.{cause}"))
}
