//! What the service on the first core shares with the other threads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use logdrive_shard::NodeId;

use crate::bulletin::Overview;
use crate::directory::Directory;
use crate::lock;
use crate::options::Options;

#[derive(Debug)]
pub(super) struct Shared {
    /// As at the start. For the policy, the patience and the rate, see [`Shared::in_force`].
    pub(super) options: Options,
    pub(super) retuned: Mutex<Arc<Options>>,
    pub(super) directory: Mutex<Arc<Directory>>,
    pub(super) directory_changes: AtomicU64,
    pub(super) message_bytes_max: AtomicU64,
    pub(super) level: AtomicU16,
    pub(super) excused: Mutex<Vec<u32>>,
    /// What each request by key needs of the directory: how often its `near` has changed, and whether any other node is unheard.
    pub(super) near_changes: AtomicU64,
    pub(super) is_cut_off: AtomicBool,
    /// For a client that is no node: what each near node has last said.
    pub(super) unheard_by: Mutex<BTreeMap<NodeId, Vec<NodeId>>>,
    pub(super) last_overview: Mutex<Option<Overview>>,
}

impl Shared {
    pub(super) fn new(mut options: Options) -> Shared {
        options.has_slots &= !options.has_keys;
        let directory = Mutex::new(Arc::new(Directory::initial(&options)));
        let (directory_changes, message_bytes_max, level, excused, near_changes, is_cut_off) =
            Default::default();
        Shared {
            retuned: Mutex::new(Arc::new(options.clone())),
            options,
            directory,
            directory_changes,
            message_bytes_max,
            level,
            excused,
            near_changes,
            is_cut_off,
            unheard_by: Mutex::default(),
            last_overview: Mutex::default(),
        }
    }

    /// The pointer stays the same while nothing changes.
    pub(super) fn in_force(&self) -> Arc<Options> {
        lock(&self.retuned).clone()
    }

    pub(super) fn note_reach(&self, near_before: &[u32], now: &Directory) {
        if near_before != now.near {
            self.near_changes.fetch_add(1, Ordering::Release);
        }
        let is_cut_off = now.unheard.iter().any(|node| !now.near.contains(node));
        if self.is_cut_off.load(Ordering::Relaxed) != is_cut_off {
            self.is_cut_off.store(is_cut_off, Ordering::Relaxed);
        }
    }

    /// Notes the size of a bulletin, of an entry, or of the reply to a query.
    pub(super) fn note_message(&self, message: &[u8]) {
        self.message_bytes_max.fetch_max(message.len() as u64, Ordering::Relaxed);
    }
}
