//! Strictly serializable transactions across the ranges of a logdrive cluster.
//!
//! 1. Run the program `logdrive-txn` on each node, or call [`server`] from your own.
//! 2. Make one [`Database`] in each client process, and [run](Database::run) closures on it.
//!
//! ```no_run
//! use logdrive_db::Client;
//! use logdrive_txn::{Database, Error};
//!
//! async fn rename() -> Result<(), Error> {
//!     let db = Database::new(&Client::connect(["10.0.0.1:7001"]).await?, 0)?;
//!     db.run(|tx| async move {
//!         let text = tx.get("draft").await?.ok_or(Error::rejected("there is no draft"))?;
//!         tx.put("final", text)?;
//!         tx.delete("draft")
//!     })
//!     .await
//! }
//! ```
//!
//! `docs/build/transactions.md` is the manual, and `docs/internals/transactions.md` has the protocol.
//!
//! Deliberately absent: weaker isolation, reads from copies, bulk loads, and transactions across domains.

// `format` has the rows and requests, `machine` answers them, and `client` sends them. `node` joins a machine and a client that sweeps.
mod client;
mod error;
mod format;
mod machine;
mod node;
#[cfg(test)]
mod tests;

pub use client::database::{Database, Stats};
pub use client::transaction::Transaction;
pub use error::{Error, ErrorKind};
pub use format::id::{Outcome, TransactionId};
pub use machine::Versions;
pub use node::{RETENTION, server, server_with};
