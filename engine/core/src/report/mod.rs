//! What a core reports about itself. Nothing here changes its state.

mod diagnosis;
pub(crate) mod holds;
pub(crate) mod metrics;
mod status;
pub(crate) mod types;
