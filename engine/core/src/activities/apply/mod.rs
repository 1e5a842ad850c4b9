//! Applying entries, in memory or in the jobs of a store. Start reading at `dispatch`.

mod aside;
pub(crate) mod catch_up;
mod complete;
pub(crate) mod crashes;
mod dispatch;
pub(crate) mod handler;
mod jobs;
mod memory;
pub(crate) mod progress;
mod shortage;
