//! Checks of this repository, run with `cargo xtask`.
//!
//! - [`rules`]: the tables of layers and known cycles. Start here.
//! - [`tidy`]: checks the sources and manifests against those tables. It is also a test.
//! - [`api`]: lists the public API, and compares it with the releases.
//! - [`workspace`]: the crates, as cargo reports them.

pub mod api;
pub mod rules;
pub mod tidy;
pub mod workspace;

mod json;
