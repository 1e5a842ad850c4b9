//! The methods of `Core` besides `open`, `handle`, `turn` and the reports. Each lends a procedure the parts that it needs.

mod buffers;
mod groups;
mod links;
mod machine;
pub(crate) mod maintenance;
mod snapshots;
mod stages;
pub(crate) mod tuning;
