//! Makes the result of SQL depend only on the database and the log entry, so that replicas stay equal.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, c_int};
use std::path::Path;

use logdrive::shard::Random;
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{Connection, Error, ErrorCode, OpenFlags, Result, ffi};

const VFS: &CStr = c"logdrive";
/// A command may take about this many thousand steps of SQLite's virtual machine. A timeout would differ between replicas.
const KILOSTEPS_MAX: u32 = 20_000;
const VALUE_BYTES_MAX: i32 = 8 << 20;
/// 1970 as a Julian day, in milliseconds.
const UNIX_EPOCH_MS: i64 = 210_866_760_000_000;

/// Why a command has failed. Every replica says the same, so this is a reply rather than an error.
pub type Refusal = String;

/// All that SQL may know of the world.
#[derive(Clone, Copy)]
pub struct Inputs {
    pub time: u64,
    pub seed: u64,
}

thread_local! {
    /// Set while this thread runs a client's SQL.
    static INPUTS: Cell<Option<Inputs>> = const { Cell::new(None) };
    static RANDOM: RefCell<Random> = RefCell::new(Random::new(0));
    static KILOSTEPS: Cell<u32> = const { Cell::new(0) };
    static USED_LAST_ROWID: Cell<bool> = const { Cell::new(false) };
}

/// Gives SQLite the entry's clock, and UTC as the zone for 'localtime'.
///
/// # Safety
/// No other thread may use the environment meanwhile.
pub unsafe fn install() {
    // SAFETY: the caller guarantees it.
    unsafe { std::env::set_var("TZ", "UTC0") };
    install_clock();
}

/// Registers a copy of the default VFS. Its clock is behind 'now' and CURRENT_TIMESTAMP.
pub fn install_clock() {
    unsafe extern "C" fn now(_: *mut ffi::sqlite3_vfs, out: *mut i64) -> c_int {
        // SAFETY: SQLite passes a valid pointer.
        unsafe { *out = UNIX_EPOCH_MS + INPUTS.get().map_or(0, |inputs| inputs.time as i64) };
        ffi::SQLITE_OK
    }
    // SAFETY: there is always a default VFS, and the copy and its name live for ever.
    unsafe {
        let default = *ffi::sqlite3_vfs_find(std::ptr::null());
        let vfs = ffi::sqlite3_vfs { zName: VFS.as_ptr(), xCurrentTimeInt64: Some(now), ..default };
        ffi::sqlite3_vfs_register(Box::leak(Box::new(vfs)), 0);
    }
}

pub fn open(path: &Path) -> Result<Connection> {
    let mut db = Connection::open_with_flags_and_vfs(path, OpenFlags::default(), VFS)?;
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    db.create_scalar_function("random", 0, flags, |_| Ok((random() as i64).max(-i64::MAX)))?;
    db.create_scalar_function("randomblob", 1, flags, |call| {
        // One byte too many is enough for SQLite to refuse the value.
        let bytes = call.get::<i64>(0)?.clamp(1, i64::from(VALUE_BYTES_MAX) + 1) as usize;
        KILOSTEPS.set(KILOSTEPS.get().saturating_add(bytes as u32 / 1000));
        Ok((0..bytes).map(|_| random() as u8).collect::<Vec<_>>())
    })?;
    // It counts since this replica opened the file.
    db.create_scalar_function("total_changes", 0, flags, |_| Ok(None::<i64>))?;
    db.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
    db.authorizer(Some(authorize))?;
    let is_exhausted = || INPUTS.get().is_some() && KILOSTEPS.replace(KILOSTEPS.get() + 1) > KILOSTEPS_MAX;
    db.progress_handler(1000, Some(is_exhausted))?;
    // After the largest rowid, SQLite picks the next ones at random.
    db.update_hook(Some(|_, _: &str, _: &str, id| {
        USED_LAST_ROWID.set(USED_LAST_ROWID.get() || id == i64::MAX)
    }))?;
    Ok(db)
}

/// Runs a client's SQL. The outer error is a failure of this node alone.
pub fn run<T>(
    db: &Connection,
    inputs: Inputs,
    sql: impl FnOnce() -> Result<Result<T, Refusal>>,
) -> Result<Result<T, Refusal>> {
    // This writes nothing. It resets changes(), and loads the schema before steps count.
    let touch_records = || db.execute_batch("DELETE FROM logdrive_records WHERE key IS NULL");
    touch_records()?;
    // SAFETY: the connection is open, and only this thread uses it.
    unsafe { ffi::sqlite3_set_last_insert_rowid(db.handle(), 0) };
    RANDOM.set(Random::new(inputs.seed));
    KILOSTEPS.set(0);
    USED_LAST_ROWID.set(false);
    let result = {
        INPUTS.set(Some(inputs));
        let _leave = Leave;
        sql()
    };
    // The commit must not fail because of this command, as it would with a bad foreign key on the records.
    match result.and_then(|result| touch_records().map(|()| result)) {
        _ if USED_LAST_ROWID.get() => Ok(Err("the largest rowid is reserved".into())),
        Ok(Ok(_)) if has_deferred_violations(db) => Ok(Err("FOREIGN KEY constraint failed".into())),
        Err(error) if is_refusal(&error) => Ok(Err(error.to_string())),
        result => result,
    }
}

/// Ends a client's SQL, also after a panic.
struct Leave;

impl Drop for Leave {
    fn drop(&mut self) {
        INPUTS.set(None);
    }
}

fn is_refusal(error: &Error) -> bool {
    use ErrorCode::*;
    let Some(code) = error.sqlite_error_code() else { return true };
    matches!(code, Unknown | ConstraintViolation | TypeMismatch | TooBig)
        || matches!(code, AuthorizationForStatementDenied | OperationInterrupted)
}

fn has_deferred_violations(db: &Connection) -> bool {
    let (mut count, mut peak) = (0, 0);
    // SAFETY: the connection is open, and both pointers are valid.
    unsafe {
        ffi::sqlite3_db_status(db.handle(), ffi::SQLITE_DBSTATUS_DEFERRED_FKS, &mut count, &mut peak, 0)
    };
    count > 0
}

/// Denies what differs between replicas or outlives the command: PRAGMA, ATTACH, transactions, temporary and virtual tables.
fn authorize(context: AuthContext<'_>) -> Authorization {
    use AuthAction::*;
    let is_allowed = match context.action {
        _ if INPUTS.get().is_none() => true,
        Read { table_name: "sqlite_master", column_name: "rootpage" } => return Authorization::Ignore,
        Insert { .. } if context.database_name == Some("temp") => false,
        // An exhausted sequence would look like a full disk.
        Insert { table_name: "sqlite_sequence" } => false,
        Update { table_name: "sqlite_sequence", column_name } => column_name == "name",
        Read { table_name, .. }
        | Insert { table_name }
        | Update { table_name, .. }
        | Delete { table_name }
        | CreateTable { table_name }
        | AlterTable { table_name, .. }
        | DropTable { table_name }
        | CreateIndex { table_name, .. }
        | CreateTrigger { table_name, .. } => {
            !matches!(&*table_name.to_lowercase(), "logdrive_records" | "dbstat")
        }
        Function { function_name } => function_name != "fts3_tokenizer",
        Select | Recursive | Reindex { .. } | CreateView { .. } => true,
        DropView { .. } | DropIndex { .. } | DropTrigger { .. } => true,
        _ => false,
    };
    if is_allowed { Authorization::Allow } else { Authorization::Deny }
}

/// Anyone who knows the entry can predict it.
fn random() -> u64 {
    RANDOM.with_borrow_mut(Random::next_u64)
}
