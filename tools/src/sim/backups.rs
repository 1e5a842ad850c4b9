//! Backups that are restored: a node comes back on an older copy of its directories, and is started again when it was refused.
//!
//! A copy is taken while the node runs. Whoever knows that the node went on after that must refuse it, at every later start: the copy
//! writes as well, and its log may become longer than the one it is of.

use logdrive_wal::{EntryHeader, Recovery, SimPlatter, StreamId, Wal};

use super::clock::{MILLISECOND, SECOND};
use super::faults::Stop;
use super::node::{Backup, SimNode};
use super::observer::CheckResult;
use super::queue::WorldEvent;
use super::shape::DISK_BYTES;
use super::world::World;

/// A node that is refused is started so many times before its operator gives up.
const REFUSED_STARTS_MAX: u32 = 3;

/// Only where a log ends is of interest.
struct DiscardRecords;

impl Recovery for DiscardRecords {
    fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
    fn damaged(&mut self, _: StreamId, _: u64, _: u64) {}
}

impl World {
    /// Copies what is on a node's disks and what it remembers, as a backup program would while it runs.
    pub(super) fn back_up(&mut self, node: usize) {
        let platters = self.nodes[node].cores.clone().map(|at| {
            let seed = self.random.lifecycle.next_u64();
            let state = &self.cores[at];
            (state.platter.copy(seed), state.snapshots.copy(seed ^ 1), state.names)
        });
        let cores = platters.collect();
        let state = &mut self.nodes[node];
        let (boot, memory) = (state.boot, state.memory.clone());
        state.backup = Some(Backup { boot, memory, cores });
    }

    /// The node comes back on its backup.
    pub(super) fn restore(&mut self, node: usize) -> CheckResult {
        let Some(backup) = self.nodes[node].backup.take() else { return Ok(()) };
        self.stop_node(node, Stop::Kill)?;
        self.forget_damage(node);
        let cores = self.nodes[node].cores.clone();
        for (at, (platter, snapshots, names)) in cores.zip(backup.cores) {
            // It goes to disks with room, however full those were that it is of.
            platter.set_capacity(DISK_BYTES);
            snapshots.set_capacity(DISK_BYTES);
            let state = &mut self.cores[at];
            (state.platter, state.snapshots, state.names) = (platter, snapshots, names);
        }
        let state = &mut self.nodes[node];
        (state.boot, state.memory) = (backup.boot, backup.memory);
        state.has_lost_data = true;
        self.start_later(node, 20 * MILLISECOND);
        Ok(())
    }

    /// Whether all others would know that a node comes back with less than it had: they have met a later boot than the one that its backup
    /// is of, or have heard that more of its logs was durable than the copy has. (Who has not cannot know what the node did later: see
    /// the README.)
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

    /// Where the log on a disk would be found to end.
    fn end_of(&self, log: &SimPlatter) -> Option<u64> {
        let copy = log.copy(1);
        copy.calm();
        let options = logdrive_wal::Options { log_id: 0, ..self.settings().wal.clone() };
        let log = Wal::open(copy.open().ok()?, options, self.now(), &mut DiscardRecords).ok()?;
        Some(log.durable_end())
    }

    /// Its operator has read why a node was refused, and starts it again a few times all the same.
    pub(super) fn maybe_leave_down(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if state.has_lost_data {
            state.refused_starts += 1;
            state.stays_down |= state.refused_starts >= REFUSED_STARTS_MAX;
        }
    }

    /// A node that came back on its backup is stopped in order after a while, and started again.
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
