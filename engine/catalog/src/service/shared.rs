//! What the service on the first core shares with the other threads.

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::agent::Agent;
use crate::directory::Directory;
use crate::options::Options;

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) options: Options,
    pub(super) directory: Mutex<Arc<Directory>>,
    pub(super) directory_changes: AtomicU64,
    pub(super) message_bytes_max: AtomicU64,
    pub(super) level: AtomicU16,
    pub(super) excused: Mutex<Vec<u32>>,
    /// What each request by key needs of the directory: how often its `near` has changed, and whether `cut_off` has any.
    pub(super) near_changes: AtomicU64,
    pub(super) is_cut_off: AtomicBool,
}

impl Shared {
    pub(super) fn new(mut options: Options) -> Shared {
        options.has_slots &= !options.has_keys;
        let directory = Mutex::new(Arc::new(Agent::new(options.clone()).directory().clone()));
        let (directory_changes, message_bytes_max, level, excused, near_changes, is_cut_off) =
            Default::default();
        Shared {
            options,
            directory,
            directory_changes,
            message_bytes_max,
            level,
            excused,
            near_changes,
            is_cut_off,
        }
    }

    pub(super) fn note_reach(&self, near_before: &[u32], now: &Directory) {
        if near_before != now.near {
            self.near_changes.fetch_add(1, Ordering::Release);
        }
        if self.is_cut_off.load(Ordering::Relaxed) == now.cut_off.is_empty() {
            self.is_cut_off.store(!now.cut_off.is_empty(), Ordering::Relaxed);
        }
    }

    /// Notes the size of a bulletin, of an entry, or of the reply to a query.
    pub(super) fn note_message(&self, message: &[u8]) {
        self.message_bytes_max.fetch_max(message.len() as u64, Ordering::Relaxed);
    }
}
