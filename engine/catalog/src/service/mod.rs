//! Connects a node's part in the catalog to a running engine, on its first core.

#[cfg(feature = "node")]
mod ages;
#[cfg(feature = "node")]
mod calls;
#[cfg(feature = "node")]
mod cores;
mod handle;
#[cfg(feature = "node")]
mod host;
#[cfg(feature = "node")]
mod inquiry;
#[cfg(feature = "node")]
mod last_overview;
#[cfg(feature = "node")]
mod node;
#[cfg(feature = "node")]
mod ranges;
#[cfg(feature = "node")]
mod runner;
mod shared;

pub use self::handle::CatalogService;
#[cfg(feature = "node")]
pub use self::host::{Host, HostFuture, HostReply};
