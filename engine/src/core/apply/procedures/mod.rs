//! Applying entries and answering reads, and what follows when the state machine fails or runs short.

mod aside;
pub(in crate::core) mod catch_up;
pub(in crate::core) mod changes;
pub(in crate::core) mod crashes;
pub(in crate::core) mod dispatch;
pub(in crate::core) mod errands;
mod memory;
pub(in crate::core) mod panics;
pub(in crate::core) mod progress;
pub(in crate::core) mod queries;
mod reads;
pub(in crate::core) mod shortage;
pub(in crate::core) mod stops;
