//! Supplies the state with the evicted values that its next entry needs.

use super::State;
use super::cluster::VALUE_FILES_SINCE;
use crate::api::command::Command;
use crate::mvcc::missing_values::{MissingValues, Purpose};
use crate::mvcc::work::Work;
use crate::mvcc::{Record, Store, ValueError, Wait};

impl State {
    /// Whether all members understand value files, so that this one may write them.
    pub(crate) fn has_value_files(&self) -> bool {
        self.cluster.version >= VALUE_FILES_SINCE
    }

    /// The store, for changing where its values are. That affects no response.
    pub(crate) fn kv_mut(&mut self) -> &mut Store {
        &mut self.kv
    }

    /// The next values that must be supplied before `command` can be applied, if there are any.
    pub(crate) fn missing_values(
        &mut self,
        command: &Command,
        with_response: bool,
    ) -> Option<MissingValues> {
        if !self.kv.view.has_evicted {
            return None;
        }
        let mut work = Work::for_entry();
        work.compared = Some(self.compared.take().unwrap_or_default());
        let missing = self
            .kv
            .missing_values(command.request(), with_response, &mut work);
        self.compared = work.compared;
        missing.filter(|_| self.check_allowed(command).is_ok())
    }

    /// Takes a record that [`State::missing_values`] has asked for, with its value.
    pub(crate) fn supply(&mut self, record: Record, purpose: Purpose) {
        match purpose {
            Purpose::Compare(bytes) => self.compared.get_or_insert_default().insert(&record, bytes),
            Purpose::Rewrite | Purpose::Response => self.kv.replace(record),
        }
    }

    /// Reads what `command` needs and waits for the disk. Only tools do this; a member asks its caller.
    pub(crate) fn load_values(
        &mut self,
        command: &Command,
        with_response: bool,
    ) -> Result<(), ValueError> {
        while let Some(MissingValues { records, purpose }) =
            self.missing_values(command, with_response)
        {
            for mut record in records {
                self.kv
                    .view
                    .files
                    .load(std::slice::from_mut(&mut record), Wait::ForDisk)?;
                self.supply(record, purpose);
            }
        }
        Ok(())
    }
}
