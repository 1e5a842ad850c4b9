//! What the service on the first core shares with the other threads.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use crate::agent::Agent;
use crate::directory::Directory;
use crate::options::Options;

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) options: Options,
    pub(super) directory: Mutex<Arc<Directory>>,
    pub(super) directory_changes: AtomicU64,
    pub(super) excused: Mutex<Vec<u32>>,
}

impl Shared {
    pub(super) fn new(mut options: Options) -> Shared {
        options.has_slots &= !options.has_keys;
        let directory = Mutex::new(Arc::new(Agent::new(options.clone()).directory().clone()));
        Shared { options, directory, directory_changes: AtomicU64::new(0), excused: Mutex::default() }
    }
}
