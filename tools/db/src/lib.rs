//! Build a distributed database: ordered rows on disk, replicated with Raft, in ranges that split, merge and move by themselves.
//!
//! 1. Implement [`Machine`]: `apply` and `query`, against [`Rows`]. Test it with a [`Harness`].
//! 2. Give it to a [`Server`]. The stock `logdrive` commands operate the cluster.
//! 3. Send requests with a [`Client`], from a node or from any other process. The crate `logdrive-client` has it without the node.
//!
//! Every failure is an [`Error`], whose [kind](ErrorKind) says what to do. `docs/build/tutorial.md` goes through all of this.
//!
//! ```no_run
//! use logdrive_db::{Client, Error, Machine, Rows, RowsMut, Server};
//!
//! struct Notes;
//!
//! impl Machine for Notes {
//!     fn apply(&self, key: &[u8], text: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
//!         rows.put(key, text).map(|()| Vec::new())
//!     }
//!
//!     fn query(&self, key: &[u8], _: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
//!         rows.get(key)?.ok_or(Error::rejected("no such note"))
//!     }
//! }
//!
//! fn main() -> std::process::ExitCode {
//!     Server::new(Notes).run()
//! }
//!
//! async fn elsewhere() -> Result<Vec<u8>, Error> {
//!     let client = Client::connect(["10.0.0.1:7001", "10.0.0.2:7001"]).await?;
//!     client.write("monday", "buy milk").await?;
//!     client.read("monday", "").await
//! }
//! ```
//!
//! The cargo feature `mimalloc` gives your program the allocator that logdrive is measured with.
//!
//! Deliberately absent: transactions across [partitions](Machine::partition), which `logdrive-txn` adds. For other kinds of state, fences, leases and pipelines,
//! there is the [lower level](lower).

mod server;

#[doc(inline)]
pub use logdrive::api::ReadPolicy;
#[doc(inline)]
pub use logdrive_catalog::{BadPosition, Position};
#[doc(inline)]
pub use logdrive_client::{Change, Client, Feed, Login, Parts, Scan};
#[doc(inline)]
pub use logdrive_rows::{Error, ErrorKind, Harness, Machine, RequestId, Rows, RowsMut};
pub use server::{Node, Server};

/// The lower level: the crates that this one is made of. `docs/build/README.md` says when you need them.
pub mod lower {
    pub use {logdrive as engine, logdrive_catalog as catalog, logdrive_server as server};
}
