//! How the main thread gives work to the clients in this process.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, PoisonError};

use crate::load::Workload;
use crate::load::recorder::{LoadEvent, RunWindow};

/// One run of the clients.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) workload: Workload,
    pub(super) clients_by_node: Vec<u32>,
    pub(super) window: RunWindow,
    /// Set to end the run early.
    pub(super) stop: AtomicBool,
    /// Receives one event per source per second, so the run's length bounds the queue.
    pub(super) events: Sender<LoadEvent>,
}

#[derive(Debug, Default)]
pub(super) struct AssignmentSlot {
    issued: AtomicU64,
    assignment: Mutex<Option<Arc<Assignment>>>,
}

impl AssignmentSlot {
    /// The previous assignment must have finished.
    pub(super) fn issue(&self, assignment: Arc<Assignment>) {
        *self.assignment.lock().unwrap_or_else(PoisonError::into_inner) = Some(assignment);
        self.issued.fetch_add(1, Ordering::Release);
    }

    /// The next assignment for a core that has received `taken` so far.
    pub(super) fn next(&self, taken: &mut u64) -> Option<Arc<Assignment>> {
        let issued = self.issued.load(Ordering::Acquire);
        if std::mem::replace(taken, issued) == issued {
            return None;
        }
        self.assignment.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
