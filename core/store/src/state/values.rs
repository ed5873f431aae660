//! Supplies the state with the evicted values that its next entry needs.

use super::State;
use crate::api::command::Command;
use crate::mvcc::values::{MissingValues, Purpose};
use crate::mvcc::work::Work;
use crate::mvcc::{Record, Store, ValueError, Wait};

impl State {
    /// The store, for changing where its values are. That affects no response.
    pub fn kv_mut(&mut self) -> &mut Store {
        &mut self.kv
    }

    /// The next values that must be supplied before `command` can be applied, if there are any. See
    /// `Store::missing_values`.
    pub fn missing_values(
        &mut self,
        command: &Command,
        response_bytes_max: Option<u64>,
    ) -> Option<MissingValues> {
        if !self.kv.view.may_lack_values()
            && response_bytes_max.is_none_or(|it| self.kv.bytes_in_use() <= it)
        {
            return None;
        }
        let mut resumed = Work::for_entry();
        resumed.compared = self.compared.take();
        if let Some(missing) = self
            .kv
            .next_compared_values(command.request(), &mut resumed)
        {
            self.compared = resumed.compared;
            return Some(missing);
        }
        let mut work = Work::for_entry();
        work.compared = Some(resumed.compared.unwrap_or_default());
        let missing = self
            .kv
            .missing_values(command.request(), response_bytes_max, &mut work);
        self.compared = work.compared;
        missing.filter(|_| self.check_allowed(command).is_ok())
    }

    /// Takes a record that [`State::missing_values`] has asked for, with its value.
    pub fn supply(&mut self, record: Record, purpose: Purpose) {
        match purpose {
            Purpose::Compare => self.compared.get_or_insert_default().insert(&record),
            _ => self.kv.replace(record),
        }
    }

    /// Reads what `command` needs and waits for the disk. Only tools do this; a member asks its caller.
    pub fn load_values(
        &mut self,
        command: &Command,
        with_response: bool,
    ) -> Result<(), ValueError> {
        while let Some(MissingValues { records, purpose }) =
            self.missing_values(command, with_response.then_some(u64::MAX))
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
