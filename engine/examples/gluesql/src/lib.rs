//! A distributed SQL database. GlueSQL parses, plans and executes in the client, and `logdrive-txn` keeps the tables.
//!
//! Start with `storage.rs`. `docs/build/sql.md` shows how to run it.

mod index;
mod keys;
mod session;
mod storage;

pub use session::Session;
pub use storage::Storage;
