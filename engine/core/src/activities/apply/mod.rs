//! Applying entries and answering reads, and what follows when the state machine fails or runs short.

mod aside;
pub(crate) mod catch_up;
pub(crate) mod changes;
pub(crate) mod crashes;
pub(crate) mod dispatch;
pub(crate) mod errands;
mod memory;
pub(crate) mod panics;
pub(crate) mod progress;
pub(crate) mod queries;
mod reads;
pub(crate) mod shortage;
pub(crate) mod stops;
