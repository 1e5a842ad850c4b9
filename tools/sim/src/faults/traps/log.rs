//! Traps for the log: writes left in flight by a dead process, and entries that are unreadable when needed.

use logdrive_shard::GroupId;
use logdrive_wal::{Fault, FaultKind as DiskFaultKind, OpKind as DiskOpKind};

use super::disk_faults::is_corruption;
use super::faults::Stop;
use super::observer::CheckResult;
use super::world::World;

/// A startup crash happens within this many final disk operations.
const LAST_OPERATIONS: u64 = 12;
/// Number of consecutive crash rounds.
const ROUNDS: u32 = 4;
/// Number of failing reads. It is large because each read is retried, whole and block by block.
const READS: u32 = 200;
/// Number of failing snapshot writes.
const WRITES: u32 = 3;

impl World {
    /// Kills a process with writes in flight to a slow disk. The next process dies before writing, the third
    /// loses power during startup, and so on. The log end that each finds must be final.
    ///
    /// This exposes `empty_segment_recycled`: the dead process's write lands after its successor has read the
    /// files, and the third process crashes halfway through reusing the successor's empty segment.
    pub(super) fn late_writes(&mut self, active: usize, step: u64, node: usize, choice: u32) -> CheckResult {
        if step == 0 {
            self.slow_down(active, node, self.election_base() / 4);
        }
        if step < 4 || !step.is_multiple_of(3) {
            return self.write_everywhere(8, choice.wrapping_add(step as u32));
        }
        for round in 0..ROUNDS {
            self.stop_node(node, Stop::Kill)?;
            if self.nodes[node].has_lost_data || self.nodes[node].stays_down {
                return Ok(());
            }
            self.restart_then_crash_in_startup(node, choice.rotate_right(step as u32 + round))?;
        }
        Ok(())
    }

    /// Starts the node, kills it at once, then crashes it during the next startup.
    fn restart_then_crash_in_startup(&mut self, node: usize, choice: u32) -> CheckResult {
        let cores = self.nodes[node].cores.clone();
        let at = cores.start + (choice & 0xff) as usize % cores.len();
        let before = self.cores[at].platter.performed();
        self.start_node(node)?;
        if !self.nodes[node].is_up {
            return Ok(());
        }
        let operations = self.cores[at].platter.performed() - before;
        self.stop_node(node, Stop::Kill)?;
        // The operation count also selects which core crashes.
        let mut ends_after = operations.saturating_sub(u64::from(choice >> 8) % LAST_OPERATIONS);
        while ends_after as usize % cores.len() != at - cores.start {
            ends_after = ends_after.saturating_sub(1);
        }
        self.nodes[node].startup_crash = Some((ends_after as u16, Stop::PowerLoss, 1));
        self.start_node(node)
    }

    /// A follower cannot read entries that it must apply. Its repair requests are blocked until every peer
    /// has compacted them, while new entries keep arriving. Only then does a leader offer a snapshot to a
    /// member that already has its last entry.
    pub(super) fn unread(
        &mut self,
        active: usize,
        step: u64,
        group: GroupId,
        leader: usize,
        choice: u32,
    ) -> CheckResult {
        let all = self.group_count().min(32);
        if step == 0 {
            self.choose_follower(active, group, leader, choice);
        }
        let [caught] = self.active[active].trap.others[..] else { return Ok(()) };
        match step {
            6 => {
                if !self.may_damage(caught) {
                    self.active[active].trap.others.clear();
                    self.reach("damage not allowed by the atlas");
                    return Ok(());
                }
                self.fail_reads(caught, group);
                self.active[active].trap.cacheless_cores = self.nodes[caught].cores.clone();
                self.empty_caches();
                let others = (0..self.nodes.len()).filter(|&node| node != caught);
                let deaf = others.map(|node| (caught, node)).collect();
                self.active[active].trap.cuts = deaf;
                self.recompute_routes();
            }
            8 => {
                for node in (0..self.nodes.len()).filter(|&node| node != caught) {
                    self.order_snapshots(node, 0, all);
                }
            }
            9 => {
                self.restore_reads(caught, group);
                if choice & 1 << 20 == 0 {
                    let (at, _) = self.home(caught, group);
                    let fails = Fault::next(DiskOpKind::Write, DiskFaultKind::Errno(libc::EIO));
                    self.cores[at.0].snapshots.inject(Fault { times: WRITES, ..fails });
                }
                self.active[active].trap.cuts.clear();
                self.recompute_routes();
                self.deliver_delayed();
            }
            16 => {
                self.active[active].trap.cacheless_cores = 0..0;
                self.empty_caches();
            }
            _ => {}
        }
        self.write_everywhere(all, choice.wrapping_add(step as u32))
    }

    /// Makes reads of a group's log fail on a node.
    fn fail_reads(&mut self, node: usize, group: GroupId) {
        let (at, _) = self.home(node, group);
        let fails = Fault::next(DiskOpKind::Read, DiskFaultKind::Errno(libc::EIO));
        self.note_damage(at, "whatever it is", 0, "read fails");
        // Spare the marks. They hold no entries, and the scrubber reads them every round, so its repairs
        // would fail at once.
        let name_contains = ".seg".to_owned();
        self.cores[at.0].platter.inject(Fault { times: READS, name_contains, ..fails });
    }

    /// Lets reads succeed again. If repaired data were lost again, the node would declare its disk failing.
    fn restore_reads(&mut self, node: usize, group: GroupId) {
        let (at, _) = self.home(node, group);
        let platter = &self.cores[at.0].platter;
        let mut rest = platter.faults();
        rest.retain(|fault| fault.on != DiskOpKind::Read || !is_corruption(fault));
        platter.clear_faults();
        platter.inject_all(&rest);
    }
}
