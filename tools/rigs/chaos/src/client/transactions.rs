//! Calls of the client of `logdrive-txn`, with their outcomes counted.

use std::time::Duration;

use futures_lite::future::block_on;
use logdrive_txn::{Database, Error};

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
        match &result {
            Ok(_) => count(self.name, "done"),
            Err(error) => self.note_failure(&format!("{:?}", error.kind()), &error.to_string()),
        }
        result
    }

    /// Counts an error, also one of another process, and reports it if it must not happen.
    pub(crate) fn note_failure(&self, kind: &str, error: &str) {
        count(self.name, kind);
        let is_allowed = match kind {
            "Conflict" | "TooOld" => true,
            "Invalid" | "Denied" | "Rejected" => false,
            "InDoubt" => {
                self.name == "restored" || counted("recoveries", "begun") > counted("recoveries", "done")
            }
            _ => self.options.mode != Mode::Planned,
        };
        if !is_allowed {
            violation("no error", format_args!("{kind} for {}: {error}", self.name));
        }
    }

    /// A handle that shares no batch or queue, as in another process.
    pub(crate) fn own_database(&self) -> Result<Database, Error> {
        Ok(Database::new(&self.remote()?, 0)?.with_timeout(self.transaction_timeout()))
    }

    pub(crate) fn transaction_timeout(&self) -> Duration {
        if self.options.mode == Mode::Faults { TIMEOUT_UNDER_FAULTS } else { self.options.long_patience() }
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
