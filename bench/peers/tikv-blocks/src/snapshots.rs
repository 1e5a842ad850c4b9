//! Snapshots of the maps. The store thread copies a group's state, and a thread of their own writes it.

use std::path::PathBuf;

use anyhow::Context;
use crossbeam_channel::{Sender, unbounded};
use peer_common::{exit_on_error, save_snapshot};

use crate::event::Event;
use crate::replica::Replica;

pub(crate) struct Snapshots {
    every_entries: u64,
    /// Holds at most one for each group, with its index.
    queue: Sender<(usize, u64, Vec<u8>)>,
}

impl Snapshots {
    pub(crate) fn start(directory: PathBuf, every_entries: u64, inbox: Sender<Event>) -> Snapshots {
        let (queue, snapshots) = unbounded::<(usize, u64, Vec<u8>)>();
        std::thread::spawn(move || {
            for (group, index, bytes) in snapshots {
                exit_on_error(save_snapshot(&directory, group, &bytes).context("cannot write a snapshot"));
                let _ = inbox.send(Event::Snapshotted { group, index });
            }
        });
        Snapshots { every_entries, queue }
    }

    pub(crate) fn maybe_take(&self, group: usize, replica: &mut Replica) {
        let is_due = replica.applied - replica.snapshot_begun >= self.every_entries;
        if is_due && replica.state.has_keys() && replica.snapshot_begun == replica.snapshot_durable {
            replica.snapshot_begun = replica.applied;
            let _ = self.queue.send((group, replica.applied, replica.state.to_snapshot()));
        }
    }
}
