//! What a node is short of, in runs with `--shortages`.

use std::sync::{Arc, Mutex};

use logdrive::api::Shortage;

/// The world sets it, and all machines of the node report it.
#[derive(Clone, Default)]
pub(crate) struct Room(Arc<Mutex<Option<Shortage>>>);

impl Room {
    pub(crate) fn set(&self, shortage: Option<Shortage>) {
        *self.0.lock().expect("no holder panics") = shortage;
    }

    pub(super) fn shortage(&self) -> Option<Shortage> {
        *self.0.lock().expect("no holder panics")
    }
}
