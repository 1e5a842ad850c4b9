//! What a core reports about itself. Nothing here changes its state.

mod diagnosis;
pub(super) mod metrics;
mod status;
pub(super) mod types;
