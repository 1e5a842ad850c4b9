//! What the service on the first core shares with the other threads.

use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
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
}

impl Shared {
    pub(super) fn new(mut options: Options) -> Shared {
        options.has_slots &= !options.has_keys;
        let directory = Mutex::new(Arc::new(Agent::new(options.clone()).directory().clone()));
        let (directory_changes, message_bytes_max, level, excused) = Default::default();
        Shared { options, directory, directory_changes, message_bytes_max, level, excused }
    }

    /// Notes the size of a bulletin, of an entry, or of the reply to a query.
    pub(super) fn note_message(&self, message: &[u8]) {
        self.message_bytes_max.fetch_max(message.len() as u64, Ordering::Relaxed);
    }
}
