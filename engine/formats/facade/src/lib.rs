//! What the layers of logdrive's engine exchange and store. Programs use it through the crate `logdrive`.
//!
//! - [`api`]: requests, results and settings.
//! - [`wire`]: the protocol between nodes.
//! - [`snapshot`]: snapshot files, and the store that writes them.
//!
//! Hidden items serve the engine's other crates, and may change in any release.

#[doc(inline)]
pub use logdrive_formats_impl::*;
