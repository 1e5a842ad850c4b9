//! Calls of the client of `logdrive-txn`, with their outcomes counted.

use std::time::Duration;

use futures_lite::future::block_on;
use logdrive_txn::{Database, Error, ErrorKind};

use super::requests::Client;
use crate::options::Mode;
use crate::report::{count, counted, lock, violation};

/// A transaction's key is stored behind this. Tags and cuts include it.
pub(crate) const ROW_PREFIX: &str = "0/k";

/// Longer than the lock of a dead client lasts, and shorter than some faults.
const TIMEOUT_UNDER_FAULTS: Duration = Duration::from_secs(5);

impl Client {
    /// Runs `call` to its end, with the handle that all clients share.
    pub(crate) fn transact<T>(
        &self,
        call: impl AsyncFnOnce(Database) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let result = self.shared_database().and_then(|database| block_on(call(database)));
        let Err(error) = &result else {
            count(self.name, "done");
            return result;
        };
        let kind = error.kind();
        count(self.name, &format!("{kind:?}"));
        let is_allowed = match kind {
            ErrorKind::Conflict | ErrorKind::TooOld => true,
            ErrorKind::Invalid | ErrorKind::Denied | ErrorKind::Rejected => false,
            ErrorKind::InDoubt => {
                self.name == "restored" || counted("recoveries", "begun") > counted("recoveries", "done")
            }
            _ => self.options.mode != Mode::Planned,
        };
        if !is_allowed {
            violation("no error", format_args!("{kind:?} for {}: {error}", self.name));
        }
        result
    }

    /// A handle that shares no batch or queue, as in another process.
    pub(crate) fn own_database(&self) -> Result<Database, Error> {
        let is_short = self.options.mode == Mode::Faults;
        let timeout = if is_short { TIMEOUT_UNDER_FAULTS } else { self.options.long_patience() };
        Ok(Database::new(&self.remote()?, 0)?.with_timeout(timeout))
    }

    fn shared_database(&self) -> Result<Database, Error> {
        match &mut *lock(&self.directory.database) {
            Some(database) => Ok(database.clone()),
            none => Ok(none.insert(self.own_database()?).clone()),
        }
    }

    /// Writes a row with a command of `depot`, or else with a transaction.
    pub(crate) fn put(&self, row: &str, value: &str) -> anyhow::Result<()> {
        if !self.options.transactions {
            return Ok(self.write(row, &format!("put {value}")).map(drop)?);
        }
        let key = row.trim_start_matches(ROW_PREFIX);
        Ok(self.transact(async |database| database.run(|it| async move { it.put(key, value) }).await)?)
    }
}
