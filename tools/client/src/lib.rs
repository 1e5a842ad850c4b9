//! The client of a database that is built with `logdrive-db`, which re-exports all of this crate.
//!
//! ```no_run
//! use logdrive_client::{Client, Error};
//!
//! async fn note() -> Result<Vec<u8>, Error> {
//!     let client = Client::connect(["10.0.0.1:7001", "10.0.0.2:7001"]).await?;
//!     client.write("monday", "buy milk").await?;
//!     client.read("monday", "").await
//! }
//! ```
//!
//! Every failure is an [`Error`], whose [kind](ErrorKind) says what to do.
//!
//! Deliberately absent: all that only a node needs, such as the core, the log, the store and io_uring.

// `client` has the calls for one key, and `failure` their errors. `scan`, `spans`, `each`, `bulk` and `feed` add those for many.
mod bulk;
mod client;
mod copied;
mod each;
mod failure;
mod feed;
mod get;
mod login;
mod scan;
mod spans;

pub use client::Client;
pub use feed::{Change, Feed};
#[doc(inline)]
pub use logdrive_catalog::{BadPosition, Position};
#[doc(inline)]
pub use logdrive_formats::api::ReadPolicy;
#[doc(inline)]
pub use logdrive_rows::{Error, ErrorKind, RequestId};
pub use login::Login;
pub use scan::Scan;
pub use spans::Parts;
