//! One SQLite database as the store of a group. A command is SQL text, and runs atomically.

use std::error::Error;
use std::path::Path;

use logdrive::api::{ApplyEntry, DiskFault, DiskResult, GroupStore, RecordWrite, Stamp};
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::types::ValueRef;
use rusqlite::{Batch, Connection, ErrorCode, MAIN_DB};
use serde_json::{Value, json};

use crate::sandbox::{self, Inputs, Refusal};

const FILE: &str = "db.sqlite";
const REPLY_BYTES_MAX: usize = 8 << 20;
/// Commits wait for no sync, yet survive a power failure whole and in order. The exclusive lock saves a file per database.
const SETUP: &str = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA synchronous = NORMAL; PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS logdrive_records (key BLOB PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID";

pub struct Database {
    connection: Connection,
    /// The commands that have succeeded in the open transaction.
    staged: Vec<(String, Inputs)>,
}

impl Database {
    pub fn open(dir: &Path) -> DiskResult<Database> {
        let connection = sandbox::open(&dir.join(FILE)).map_err(fault)?;
        connection.execute_batch(SETUP).map_err(fault)?;
        Ok(Database { connection, staged: Vec::new() })
    }

    fn begin(&self) -> rusqlite::Result<()> {
        if self.connection.is_autocommit() { self.connection.execute_batch("BEGIN") } else { Ok(()) }
    }

    /// Stages all of a command, or none of it.
    fn stage(&mut self, sql: &str, inputs: Inputs) -> rusqlite::Result<Result<Value, Refusal>> {
        self.begin()?;
        self.connection.execute_batch("SAVEPOINT command")?;
        let result = sandbox::run(&self.connection, inputs, || self.run(sql, true))?;
        if result.is_ok() {
            self.connection.execute_batch("RELEASE command")?;
            self.staged.push((sql.into(), inputs));
        } else if !self.connection.is_autocommit() {
            self.connection.execute_batch("ROLLBACK TO command; RELEASE command")?;
        } else {
            // An interrupt, OR ROLLBACK or RAISE(ROLLBACK) has undone the earlier commands too.
            for (sql, inputs) in std::mem::take(&mut self.staged) {
                self.stage(&sql, inputs)?.expect("a command gives the same result on the same state");
            }
        }
        Ok(result)
    }

    /// Runs each statement, and returns the rows of the last.
    fn run(&self, sql: &str, may_write: bool) -> rusqlite::Result<Result<Value, Refusal>> {
        let (mut statements, mut table, mut bytes) = (Batch::new(&self.connection, sql), Vec::new(), 0);
        while let Some(mut statement) = statements.next()? {
            if !may_write && !statement.readonly() {
                return Ok(Err("a query cannot write".into()));
            }
            table.clear();
            let (columns, mut rows) = (statement.column_count(), statement.query([])?);
            while let Some(row) = rows.next()? {
                let row: Value =
                    (0..columns).map(|n| row.get_ref(n).map(to_json)).collect::<Result<_, _>>()?;
                bytes += row.to_string().len();
                if bytes > REPLY_BYTES_MAX {
                    return Ok(Err("the result is too large".into()));
                }
                table.push(row);
            }
        }
        Ok(Ok(table.into()))
    }
}

impl GroupStore for Database {
    const USES_TIME: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, stamp: Stamp, reply: &mut Vec<u8>) -> DiskResult<()> {
        let inputs =
            Inputs { time: stamp.time, seed: (entry.group.0 << 40) ^ entry.index.0 ^ (stamp.time << 20) };
        answer(self.stage(&String::from_utf8_lossy(entry.payload), inputs), reply)
    }

    fn commit(&mut self, records: &[RecordWrite]) -> DiskResult<()> {
        self.staged.clear();
        self.begin().map_err(fault)?;
        for (key, value) in records {
            match value {
                Some(value) => {
                    self.connection.execute("REPLACE INTO logdrive_records VALUES (?, ?)", [key, value])
                }
                None => self.connection.execute("DELETE FROM logdrive_records WHERE key = ?", [key]),
            }
            .map_err(fault)?;
        }
        self.connection.execute_batch("COMMIT").map_err(fault)
    }

    fn records(&self) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut select = self.connection.prepare("SELECT key, value FROM logdrive_records").map_err(fault)?;
        select.query_map([], |row| row.try_into()).and_then(Iterator::collect).map_err(fault)
    }

    fn query(&self, request: &[u8], time: u64, reply: &mut Vec<u8>) -> DiskResult<()> {
        let (sql, inputs) = (String::from_utf8_lossy(request), Inputs { time, seed: time });
        answer(sandbox::run(&self.connection, inputs, || self.run(&sql, false)), reply)
    }

    /// Copies the pages. `VACUUM INTO` could renumber rows, which later commands would notice.
    fn checkpoint(&self, dir: &Path) -> DiskResult<()> {
        self.connection.backup(MAIN_DB, dir.join(FILE), None::<fn(_)>).map_err(fault)
    }
}

fn answer(result: rusqlite::Result<Result<Value, Refusal>>, reply: &mut Vec<u8>) -> DiskResult<()> {
    let value =
        result.map_err(fault)?.map_or_else(|why| json!({ "error": why }), |rows| json!({ "rows": rows }));
    Ok(serde_json::to_writer(reply, &value)?)
}

/// Tells the engine what it can do about a failure of this node.
fn fault(error: rusqlite::Error) -> Box<dyn Error + Send + Sync> {
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => DiskFault::Full.because(error),
        Some(ErrorCode::SystemIoFailure) => DiskFault::WriteFailed.because(error),
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => DiskFault::Damaged.because(error),
        _ => error.into(),
    }
}

fn to_json(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => number.into(),
        ValueRef::Real(number) => number.into(),
        ValueRef::Text(text) => String::from_utf8_lossy(text).into(),
        ValueRef::Blob(bytes) => bytes.into(),
    }
}

#[cfg(test)]
mod tests;
