//! The commands that work on a running cluster. They reach it only through its client ports.
//!
//! `client` talks to one node, `cluster` finds the node that can serve a request, `survey` collects the reports of all nodes, and `args` has the shared options.

mod args;
pub(crate) mod backup;
pub(crate) mod client;
mod cluster;
pub(crate) mod doctor;
pub(crate) mod feed;
pub(crate) mod group;
#[cfg(feature = "import")]
pub(crate) mod import;
pub(crate) mod node;
pub(crate) mod placement;
mod program;
pub(crate) mod recover;
pub(crate) mod settings;
pub(crate) mod slow;
pub(crate) mod status;
mod survey;
mod time;
pub(crate) mod transport;
pub(crate) mod upgrade;
