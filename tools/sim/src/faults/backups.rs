//! Restored backups: a node restarts on an older copy of its directories, is refused, and keeps trying.
//!
//! The copy is taken while the node runs. A peer that saw the node progress afterwards must refuse it at
//! every later start, even though the copy's log may by then have outgrown the original.

use logdrive_wal::{EntryHeader, Recovery, SimPlatter, StreamId, Wal};

use super::clock::{MILLISECOND, SECOND};
use super::faults::Stop;
use super::node::{Backup, SimNode};
use super::observer::CheckResult;
use super::queue::WorldEvent;
use super::shape::DISK_BYTES;
use super::store::lock;
use super::world::World;

/// How often the operator starts a refused node before giving up.
const REFUSED_STARTS_MAX: u32 = 3;

/// Ignores recovered records; only the log's end matters here.
struct DiscardRecords;

impl Recovery for DiscardRecords {
    fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
    fn damaged(&mut self, _: StreamId, _: u64, _: u64) {}
}

impl World {
    /// Copies a running node's disks and its memory of its peers, as a backup program would.
    pub(super) fn back_up(&mut self, node: usize) {
        let platters = self.nodes[node].cores.clone().map(|at| {
            let seed = self.random.lifecycle.next_u64();
            let state = &self.cores[at];
            (state.platter.copy(seed), state.snapshots.copy(seed ^ 1), state.names)
        });
        let cores = platters.collect();
        let state = &mut self.nodes[node];
        let (boot, memory) = (state.boot, state.memory.clone());
        state.backup = Some(Backup { boot, memory, store: lock(&state.journal).calls.clone(), cores });
    }

    /// Restarts the node on its backup.
    pub(super) fn restore(&mut self, node: usize) -> CheckResult {
        let Some(backup) = self.nodes[node].backup.take() else { return Ok(()) };
        self.stop_node(node, Stop::Kill)?;
        self.forget_damage(node);
        let cores = self.nodes[node].cores.clone();
        for (at, (platter, snapshots, names)) in cores.zip(backup.cores) {
            // The backup is restored to disks with free space, even if the originals were full.
            platter.set_capacity(DISK_BYTES);
            snapshots.set_capacity(DISK_BYTES);
            let state = &mut self.cores[at];
            (state.platter, state.snapshots, state.names) = (platter, snapshots, names);
        }
        let state = &mut self.nodes[node];
        (state.boot, state.memory) = (backup.boot, backup.memory);
        lock(&state.journal).calls = backup.store;
        state.has_lost_data = true;
        self.start_later(node, 20 * MILLISECOND);
        Ok(())
    }

    /// Whether every peer can detect the rollback: it has seen a later boot, or a durable log end beyond the
    /// copy's. Other peers have no evidence; see the README.
    pub(super) fn all_peers_detect_rollback(&mut self, node: usize) -> bool {
        let Some(backup) = &self.nodes[node].backup else { return false };
        let boot = backup.boot;
        let ends: Option<Vec<u64>> = backup.cores.iter().map(|(log, ..)| self.end_of(log)).collect();
        let id = self.nodes[node].id;
        let cores = self.nodes[node].cores.clone().map(|at| self.cores[at].id);
        let ends: Vec<_> = cores.zip(ends.unwrap_or_default()).collect();
        let heard_more = |other: &SimNode| {
            let heard = |(core, end)| other.memory.remembered(id, core).durable_end > end;
            !ends.is_empty() && ends.iter().copied().all(heard)
        };
        let others = || self.nodes.iter().filter(|other| other.id != id);
        let met_later = |other: &SimNode| other.memory.of(id).is_some_and(|known| known.boot > boot);
        let would_know = others().all(|other| met_later(other) || heard_more(other));
        if would_know && !others().all(met_later) {
            self.reach("backups of the boot that was met");
        }
        would_know
    }

    /// The log end that recovery would find on this disk.
    fn end_of(&self, log: &SimPlatter) -> Option<u64> {
        let copy = log.copy(1);
        copy.calm();
        let options = logdrive_wal::Options { log_id: 0, ..self.settings().wal.clone() };
        let log = Wal::open(copy.open().ok()?, options, self.now(), &mut DiscardRecords).ok()?;
        Some(log.durable_end())
    }

    /// Counts a refused node's stops, and leaves it down after a few attempts.
    pub(super) fn maybe_leave_down(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if state.has_lost_data {
            state.refused_starts += 1;
            state.stays_down |= state.refused_starts >= REFUSED_STARTS_MAX;
        }
    }

    /// Schedules a clean restart of a node that runs on its backup.
    pub(super) fn schedule_refused_restart(&mut self, active: usize) {
        let pause = SECOND / 2 + self.random.fault_effects.below(SECOND);
        self.queue.put(self.now + pause, WorldEvent::ContinueFault { active: active as u32 });
    }

    pub(super) fn restart_refused_node(&mut self, active: usize, node: usize) -> CheckResult {
        if !self.nodes[node].is_up || self.now >= self.plan.faults_end() {
            return Ok(());
        }
        self.stop_node(node, Stop::Clean)?;
        if !self.nodes[node].stays_down {
            self.reach("refused nodes started again");
            self.start_later(node, 20 * MILLISECOND);
            self.schedule_refused_restart(active);
        }
        Ok(())
    }
}
