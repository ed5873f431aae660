//! Writes a state as an etcd database.
//!
//! Members, alarms and the cluster version are not exported. They belong to this cluster, and a restore creates a new
//! one.

use std::io::{self, Write};

use prost::Message;

use super::bbolt::{Layout, Writer};
use super::position_order::{BATCH_RECORDS, PositionOrder};
use super::schema;
use crate::mvcc::values::needs_files;
use crate::mvcc::{Damage, NEVER_COMPACTED, Record, ValueError, stored};
use crate::mvcc::{View, Wait};
use crate::state::StateView;

/// etcd rejects a version above its own and raises a lower one. 3.7 stores nothing that 3.6 lacks, and 3.5 ignores this.
const STORAGE_VERSION: &str = "3.6.0";

/// A database whose layout has been computed and that is ready to be written. Apart from users and roles, it needs at
/// most 24 MiB of memory plus one record.
pub struct Export<'a> {
    state: &'a StateView,
    records: Records<'a>,
    lease_time: LeaseTime,
    layout: Layout,
    earlier_views: &'a [View],
    repair: &'a dyn Fn(&Damage) -> Option<Record>,
}

/// How much time each lease has left after a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseTime {
    /// The last recorded remaining time.
    Remaining,
    /// The lease's full TTL.
    Full,
}

enum Records<'a> {
    All(PositionOrder<'a>),
    Changes(&'a [Record]),
}

impl<'a> Export<'a> {
    /// Prepares an export of the whole state. This reads the header of every record.
    pub fn snapshot(state: &'a StateView, lease_time: LeaseTime) -> Self {
        Self::measure(
            state,
            Records::All(PositionOrder::new(&state.kv, BATCH_RECORDS)),
            lease_time,
        )
    }

    /// Prepares an incremental export that contains only `records`, which must be the state's latest revisions in
    /// order. etcd cannot read the result.
    pub fn changes(state: &'a StateView, records: &'a [Record]) -> Self {
        Self::measure(state, Records::Changes(records), LeaseTime::Remaining)
    }

    /// Adds the views from which compacted records of [`Export::changes`] were taken. Only their files have the values.
    #[must_use]
    pub fn with_earlier_views(self, earlier_views: &'a [View]) -> Self {
        Self {
            earlier_views,
            ..self
        }
    }

    /// Adds a function that may wait for an intact copy of a damaged value, and returns its record.
    #[must_use]
    pub fn with_repair(self, repair: &'a dyn Fn(&Damage) -> Option<Record>) -> Self {
        Self { repair, ..self }
    }

    /// The number of bytes that [`Export::write`] writes: a multiple of 4096.
    pub fn bytes(&self) -> u64 {
        self.layout.bytes()
    }

    /// Writes the database in small pieces. To produce a snapshot file, the caller appends the SHA-256 of these bytes.
    ///
    /// # Errors
    /// If writing to `output` fails, or with [`io::ErrorKind::InvalidData`] if a value is damaged.
    pub fn write(mut self, output: &mut dyn Write) -> io::Result<()> {
        let written = self.buckets(Writer::writing(self.layout, output)?)?;
        assert_eq!(written, self.layout, "the state is immutable");
        Ok(())
    }

    fn measure(state: &'a StateView, records: Records<'a>, lease_time: LeaseTime) -> Self {
        let mut export = Self {
            state,
            records,
            lease_time,
            layout: Layout::default(),
            earlier_views: &[],
            repair: &|_| None,
        };
        export.layout = export
            .buckets(Writer::measuring())
            .expect("nothing is written");
        export
    }

    fn buckets(&mut self, mut writer: Writer<'_>) -> io::Result<Layout> {
        writer.end_bucket("alarm")?;
        self.auth(&mut writer)?;
        writer.end_bucket("cluster")?;
        self.keys(&mut writer)?;
        self.leases(&mut writer)?;
        writer.end_bucket("members")?;
        writer.end_bucket("members_removed")?;
        self.meta(&mut writer)?;
        if self.state.quotas.encoded_len() > 0 {
            writer.put(
                schema::QUOTAS.as_bytes(),
                &self.state.quotas.encode_to_vec(),
            )?;
            writer.end_bucket(schema::EXTENSIONS)?;
        }
        writer.finish()
    }

    fn auth(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        let auth = self.state.auth.to_stored();
        writer.put(schema::AUTH_ENABLED, &[auth.enabled.into()])?;
        writer.put(schema::AUTH_REVISION, &auth.revision.to_be_bytes())?;
        writer.end_bucket(schema::AUTH)?;
        for (name, role) in &auth.roles {
            writer.put(name.as_bytes(), &role.encode_to_vec())?;
        }
        writer.end_bucket(schema::ROLES)?;
        for (name, user) in &auth.users {
            writer.put(name.as_bytes(), &user.encode_to_vec())?;
        }
        writer.end_bucket(schema::USERS)
    }

    fn keys(&mut self, writer: &mut Writer<'_>) -> io::Result<()> {
        let (own, earlier, repair) = (&self.state.kv, self.earlier_views, self.repair);
        let is_measuring = self.layout == Layout::default();
        let put = |record: &Record| {
            let mut loaded;
            let record = match needs_files([record]) && !is_measuring {
                false => record,
                true => {
                    let mut views = [own].into_iter().chain(earlier);
                    let view = views.find(|it| it.files.has_values_of([record]));
                    loaded = [record.clone()];
                    let read = view.unwrap_or(own).files.load(&mut loaded, Wait::ForDisk);
                    if let Err(ValueError::Damaged(damage)) = &read
                        && let Some(record) = repair(damage)
                    {
                        loaded = [record];
                    } else {
                        read.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
                    }
                    &loaded[0]
                }
            };
            writer.put_with(
                &stored::Key::of(record),
                stored::value_len(record),
                |data| stored::encode_value(record, data),
            )
        };
        let bucket = match &mut self.records {
            Records::All(records) => records.for_each(put).map(|()| schema::KEY),
            Records::Changes(records) => records
                .iter()
                .try_for_each(put)
                .map(|()| schema::KEY_CHANGES),
        };
        writer.end_bucket(bucket?)
    }

    fn leases(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        // As bytes, negative ids come last.
        let all = || self.state.leases.terms();
        for terms in all()
            .skip_while(|it| it.id < 0)
            .chain(all().take_while(|it| it.id < 0))
        {
            let remaining_ttl = match self.lease_time {
                LeaseTime::Remaining => terms.remaining_seconds,
                LeaseTime::Full => 0,
            };
            let lease = schema::Lease {
                id: terms.id,
                ttl: terms.ttl_seconds,
                remaining_ttl,
            };
            writer.put(&terms.id.to_be_bytes(), &lease.encode_to_vec())?;
        }
        writer.end_bucket(schema::LEASE)
    }

    /// etcd needs a position in raft, and its restore replaces it. A constant one gives equal states equal bytes.
    fn meta(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        writer.put(b"confState", br#"{"voters":[1],"auto_leave":false}"#)?;
        writer.put(b"consistent_index", &1_u64.to_be_bytes())?;
        let compact_revision = self.state.kv.compact_revision();
        if compact_revision != NEVER_COMPACTED {
            let revision = stored::Key::new((compact_revision, 0), false);
            writer.put(schema::FINISHED_COMPACTION, &revision)?;
            writer.put(schema::SCHEDULED_COMPACTION, &revision)?;
        }
        writer.put(schema::STORAGE_VERSION, STORAGE_VERSION.as_bytes())?;
        writer.put(b"term", &1_u64.to_be_bytes())?;
        writer.end_bucket(schema::META)
    }
}
