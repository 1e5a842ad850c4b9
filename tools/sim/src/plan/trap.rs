//! Traps: scripted sequences of ordinary faults that rarely coincide by chance. Each starts from a group's
//! leader, and exposes a mutant that random faults miss.

use std::ops::Range;

use logdrive::core::Event as CoreEvent;
use logdrive_shard::{GroupId, NodeId, Random};
use serde::{Deserialize, Serialize};

use super::apply_fault::ActiveFault;
use super::clock::{MILLISECOND, Nanos};
use super::disk_faults::Rot;
use super::faults::{FaultKind, Stop, TurnPoint};
use super::observer::CheckResult;
use super::ops::ClientOpKind;
use super::queue::WorldEvent;
use super::random::within;
use super::world::World;

#[path = "../faults/traps/broken_transfer.rs"]
mod broken_transfer;
#[path = "../faults/traps/delayed_repair.rs"]
mod delayed_repair;
#[path = "../cluster/frame_filter.rs"]
pub(super) mod frame_filter;
#[path = "../faults/traps/leases.rs"]
mod leases;
#[path = "../faults/traps/lost_vote.rs"]
mod lost_vote;
#[path = "../faults/traps/missed_removal.rs"]
mod missed_removal;
#[path = "../faults/traps/unheard_leader.rs"]
mod unheard_leader;

/// Steps per trap. They are equally long, except while polling for a condition.
const STEPS: u64 = 24;
/// Interval between polls for a condition.
const POLL_INTERVAL: Nanos = MILLISECOND;

/// The scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Trap {
    /// An isolated leader with a slow disk accepts writes. It rejoins while they are in flight, so their
    /// replacements arrive before they complete.
    OldWrites,
    /// One follower is cut off from the leader. The other, whose promise backs the lease, restarts unnoticed.
    /// Then the first campaigns.
    SupporterRestarts,
    /// Like `SupporterRestarts`, but the supporter loses its connection and the leader does not notice.
    SupporterLeaves,
    /// The leader's disk stalls and its followers abandon it, while the rest of its node keeps running.
    LeaderStalls,
    /// The leader is paused. Its successor acknowledges a write; then the old leader gets a lease read.
    Sleeper,
    /// The leader's disk is full, and it repeatedly loses power with writes in flight. Only a full disk makes
    /// recovery continue an old segment, which is where batch chaining matters.
    FullDisk,
    /// A follower is down until it needs a snapshot. A reset, a crash or a leader change then interrupts the
    /// transfer.
    Transfer,
    /// Only the leader has an entry. It restarts, and then its disk loses the entry.
    OnlyCopy,
    /// One group's messages from the leader to a follower are lost while the nodes stay in contact. The
    /// follower abandons the leader, which is cut off from the other members and does not notice.
    Unheard,
    /// A follower restarts with unapplied entries, which its disk loses. The repairs are dropped while writes
    /// continue.
    Wounds,
    /// A follower votes, then restarts without that vote. A node that it must query is unreachable: either
    /// the leader, while another node campaigns, or a voter unknown to it.
    Doubt,
    /// The leader dies with writes in flight, and its next processes die during or just after startup.
    LateWrites,
    /// A follower cannot read entries that it must apply, and its peers have compacted them.
    Unread,
    /// A follower is down while another is replaced and discards its log. On restart it can reach only that
    /// node.
    Slept,
}

/// A trap's progress and lasting effects.
#[derive(Debug, Default)]
pub(super) struct TrapState {
    step: u64,
    /// Blocked routes, as (from, to).
    pub(super) cuts: Vec<(usize, usize)>,
    /// A node with slow disks, and their maximum latency.
    pub(super) slow: Option<(usize, Nanos)>,
    /// Frames to drop.
    pub(super) muted: Option<frame_filter::FrameFilter>,
    /// Cores whose caches are kept empty.
    pub(super) cacheless_cores: Range<usize>,
    /// The followers involved.
    pub(super) others: Vec<usize>,
    /// Snapshot parts received by each core.
    parts: Vec<u64>,
    broken: u32,
    /// This node runs with shorter timeouts until the trap is over.
    retimed: Option<usize>,
}

impl Trap {
    /// All traps.
    pub const ALL: [Trap; 14] = [
        Trap::OldWrites,
        Trap::SupporterRestarts,
        Trap::SupporterLeaves,
        Trap::LeaderStalls,
        Trap::Sleeper,
        Trap::FullDisk,
        Trap::Transfer,
        Trap::OnlyCopy,
        Trap::Doubt,
        Trap::LateWrites,
        Trap::Unread,
        Trap::Unheard,
        Trap::Wounds,
        Trap::Slept,
    ];

    /// Its name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Trap::OldWrites => "trap: writes of the leader of before",
            Trap::SupporterRestarts => "trap: supporter restarts",
            Trap::SupporterLeaves => "trap: supporter hears nothing",
            Trap::LeaderStalls => "trap: leader stalls",
            Trap::Sleeper => "trap: reads of a sleeper",
            Trap::FullDisk => "trap: crashes on a full disk",
            Trap::Transfer => "trap: transfer broken",
            Trap::OnlyCopy => "trap: entries only the leader had",
            Trap::Doubt => "trap: vote in doubt",
            Trap::LateWrites => "trap: writes of a process that is gone",
            Trap::Unread => "trap: entries that cannot be read",
            Trap::Unheard => "trap: leader not heard in one group",
            Trap::Wounds => "trap: repairs held back",
            Trap::Slept => "trap: slept through a removal",
        }
    }

    /// Draws the trap's duration.
    pub(super) fn span(self, election_base: Nanos, random: &mut Random) -> Nanos {
        let halves = match self {
            Trap::OldWrites => 9..14,
            Trap::SupporterRestarts | Trap::SupporterLeaves => 8..12,
            Trap::LeaderStalls => 12..18,
            Trap::Sleeper => 9..13,
            Trap::FullDisk => 4..10,
            Trap::Transfer => 6..16,
            Trap::OnlyCopy => 14..20,
            Trap::Doubt => 12..17,
            Trap::LateWrites => 6..12,
            Trap::Unread => 5..12,
            Trap::Unheard => 9..13,
            Trap::Wounds => 6..12,
            // Removed members keep their data for eight timeouts.
            Trap::Slept => 48..60,
        };
        within(random, halves) * election_base / 2
    }
}

/// Whether a file is a log segment.
fn is_segment(name: &str) -> bool {
    name.starts_with("wal-") && name.ends_with(".seg")
}

impl World {
    /// Retargets a trap to the first suitable group with a running leader, starting from the scheduled one.
    pub(super) fn choose_trap_group(&self, what: &mut FaultKind) {
        let FaultKind::Trap { group, what, .. } = what else { return };
        let groups = || (0..self.group_count()).map(|more| group.wrapping_add(more));
        let leader = |group: u32| {
            self.leader_of(self.group(group)).filter(|&leader| self.nodes[leader].responds(self.now))
        };
        let is_led = |&group: &u32| leader(group).is_some();
        let fits = |&group: &u32| {
            leader(group).is_some_and(|leader| {
                *what != Trap::Doubt || self.outsider(self.group(group), leader).is_some()
            })
        };
        if let Some(found) = groups().find(fits).or_else(|| groups().find(is_led)) {
            *group = found;
        }
    }

    /// Runs a trap's next step.
    pub(super) fn step_trap(&mut self, active: usize) -> CheckResult {
        let ActiveFault { fault, node, group, is_over, trap } = &mut self.active[active];
        let (node, group, span) = (*node, *group, fault.span);
        let FaultKind::Trap { what, choice, .. } = fault.what else { return Ok(()) };
        if *is_over {
            return Ok(());
        }
        let step = trap.step;
        trap.step += 1;
        let mut pause = span / STEPS;
        match what {
            Trap::OldWrites => self.old_writes(active, step, group, node, span)?,
            Trap::SupporterRestarts | Trap::SupporterLeaves => {
                let at = 8 + u64::from(choice % 8);
                self.supporter(active, step, at, (group, node))?;
                if step >= at {
                    pause = self.election_base() / 24;
                }
            }
            Trap::LeaderStalls => self.leader_stalls(active, step, group, node, choice)?,
            Trap::Sleeper => self.sleeper(step, group, node, span)?,
            Trap::FullDisk => self.full_disk(active, step, node, choice)?,
            Trap::Transfer => {
                self.break_transfer(active, step, group, node, choice)?;
                if step >= STEPS / 2 {
                    pause = POLL_INTERVAL;
                }
            }
            Trap::OnlyCopy => self.only_copy(active, step, group, node)?,
            Trap::LateWrites => self.late_writes(active, step, node, choice)?,
            Trap::Unread => self.unread(active, step, group, node, choice)?,
            Trap::Doubt => {
                self.lost_vote(active, step, group, node, choice)?;
                if step < 2 {
                    // The vote must be among the last writes.
                    pause = lost_vote::VOTES_WITHIN;
                }
            }
            Trap::Slept => self.missed_removal(active, step, group, node, choice)?,
            Trap::Unheard => self.unheard_leader(active, step, group, node)?,
            Trap::Wounds => {
                self.delayed_repair(active, step, group, node)?;
                pause = self.delayed_repair_pause(active, step);
            }
        }
        self.queue
            .put(self.now + pause.max(POLL_INTERVAL), WorldEvent::ContinueFault { active: active as u32 });
        Ok(())
    }

    /// Undoes a trap's effects.
    pub(super) fn end_trap(&mut self, active: usize) -> CheckResult {
        let node = self.active[active].node;
        self.recompute_routes();
        self.slow_disks();
        self.deliver_delayed();
        self.empty_caches();
        match self.active[active].fault.what {
            FaultKind::Trap { what: Trap::Unheard | Trap::Wounds, .. } => self.reset_disturbed_connections(),
            FaultKind::Trap { what: Trap::Sleeper, .. } if self.nodes[node].paused_until <= self.now => {
                self.resume(node);
            }
            FaultKind::Trap { what: Trap::FullDisk, .. } => self.empty_disks(node),
            _ => {}
        }
        self.active[active].trap.retimed.map_or(Ok(()), |node| self.restart_with_timeouts(node, 1_000))
    }

    // -- the traps -----------------------------------------------------------------------------------------------------------

    fn old_writes(
        &mut self,
        active: usize,
        step: u64,
        group: GroupId,
        node: usize,
        span: Nanos,
    ) -> CheckResult {
        match step {
            0 => {
                let others: Vec<usize> = (0..self.nodes.len()).filter(|&other| other != node).collect();
                self.cut_off(active, node, &others);
                self.slow_down(active, node, 2 * span);
            }
            // The disk stays slow, so the replacements are in flight when the old writes complete.
            16 => {
                self.active[active].trap.cuts.clear();
                self.recompute_routes();
                self.deliver_delayed();
            }
            _ => {}
        }
        match step {
            ..6 => self.ask_if_up(ClientOpKind::Propose, group, node),
            _ => Ok(()),
        }
    }

    fn full_disk(&mut self, active: usize, step: u64, node: usize, choice: u32) -> CheckResult {
        if step == 0 {
            self.fill_disks(node, u64::from(choice % 3) * 4096);
            self.slow_down(active, node, self.election_base() / 16);
        }
        if step % 2 == 1 && self.nodes[node].is_up {
            let operations = (choice >> (step % 16)) as u16 % 8;
            self.schedule_crash(node, TurnPoint::InDisk(operations), Stop::PowerLoss, MILLISECOND);
        }
        self.write_everywhere(4, choice.wrapping_add(step as u32))
    }

    fn only_copy(&mut self, active: usize, step: u64, group: GroupId, leader: usize) -> CheckResult {
        match step {
            0 => {
                let others = self.other_voters(group, leader);
                self.cut_off(active, leader, &others);
                self.active[active].trap.others = others;
                self.ask_if_up(ClientOpKind::Propose, group, leader)
            }
            1 | 2 => self.ask_if_up(ClientOpKind::Propose, group, leader),
            // Stop the others so that none is elected. The leader restarts with its log but an empty cache.
            3 => {
                for other in self.active[active].trap.others.clone() {
                    self.stop_node(other, Stop::Kill)?;
                }
                self.stop_node(leader, Stop::Kill)?;
                self.start_later(leader, POLL_INTERVAL);
                Ok(())
            }
            5 => {
                self.active[active].trap.cuts.clear();
                self.recompute_routes();
                self.deliver_delayed();
                self.damage_previous_boot(leader, group);
                // Force it to read the entries from disk.
                self.active[active].trap.cacheless_cores = self.core_range_of(leader, group);
                self.empty_caches();
                for other in self.active[active].trap.others.clone() {
                    self.start_later(other, POLL_INTERVAL);
                }
                Ok(())
            }
            6..14 => {
                self.order_campaign(group, leader);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Makes the previous boot's last blocks unreadable, if the damage tracker allows it. The header of this
    /// boot's first segment attests them, so they are not too new. If a full disk made the log continue its
    /// old segment, only the marks attest them, and nothing is damaged.
    fn damage_previous_boot(&mut self, node: usize, group: GroupId) {
        if !self.may_damage(node) {
            return self.reach("damage not allowed by the atlas");
        }
        let (at, _) = self.home(node, group);
        let last = self.cores[at.0].last_blocks.clone();
        let names = self.cores[at.0].platter.list().into_iter().map(|(name, _)| name);
        let Some(live) = &mut self.cores[at.0].live else { return };
        let disk = live.core.wal().disk();
        let began = names.filter(|name| is_segment(name) && disk.was_written(name, 0)).max();
        let is_attested = |file: &str| is_segment(file) && Some(file) < began.as_deref();
        let blocks: Vec<_> = last
            .into_iter()
            // Spare segment headers, which the node needs to start.
            .filter(|(file, block)| *block > 0 && is_attested(file) && !disk.was_written(file, *block))
            .collect();
        for (file, block) in blocks {
            let rot = Rot::Unreadable;
            if self.cores[at.0].platter.damage(&file, block * logdrive_wal::ALIGNMENT as u64, rot.kind()) {
                self.note_damage(at, &file, block, rot.name());
                *self.injected.entry(rot.name()).or_default() += 1;
            }
        }
    }

    // -- building blocks ------------------------------------------------------------------------------------

    /// Blocks traffic between a node and `others`; connections hang.
    fn cut_off(&mut self, active: usize, node: usize, others: &[usize]) {
        let both = others.iter().flat_map(|&other| [(node, other), (other, node)]);
        self.active[active].trap.cuts.extend(both);
        self.recompute_routes();
    }

    /// The core of a node that has the group.
    fn core_range_of(&self, node: usize, group: GroupId) -> Range<usize> {
        let (at, _) = self.home(node, group);
        at.0..at.0 + 1
    }

    /// Applies the active traps' requests for empty caches.
    pub(super) fn empty_caches(&self) {
        let trapped = self.active.iter().filter(|active| !active.is_over);
        self.buggify.empty_caches(trapped.flat_map(|active| active.trap.cacheless_cores.clone()));
    }

    pub(super) fn slow_down(&mut self, active: usize, node: usize, up_to: Nanos) {
        self.active[active].trap.slow = Some((node, up_to));
        self.slow_disks();
    }

    /// The other running voters in the leader's configuration.
    pub(super) fn other_voters(&self, group: GroupId, leader: usize) -> Vec<usize> {
        let Some((core, slot)) = self.replica(leader, group) else { return Vec::new() };
        let voters = core.membership(slot).0.voters().iter().map(|voter| voter.0 as usize - 1);
        voters.filter(|&voter| voter != leader && self.nodes[voter].responds(self.now)).collect()
    }

    /// Picks a running voter other than the leader as the trap's target, if there is one.
    pub(super) fn choose_follower(&mut self, active: usize, group: GroupId, leader: usize, choice: u32) {
        let others = self.other_voters(group, leader);
        let caught = others.get(choice as usize % others.len().max(1));
        self.active[active].trap.others = caught.copied().into_iter().collect();
    }

    fn order_campaign(&mut self, group: GroupId, node: usize) {
        let (at, slot) = self.request_target(node, group);
        self.input(at, CoreEvent::Campaign { slot });
    }

    fn ask_if_up(&mut self, kind: ClientOpKind, group: GroupId, node: usize) -> CheckResult {
        if self.nodes[node].is_up {
            self.ask(kind, group, NodeId(node as u32 + 1))?;
        }
        Ok(())
    }

    /// Proposes a write at the leaders of `count` groups.
    pub(super) fn write_everywhere(&mut self, count: u32, first: u32) -> CheckResult {
        for group in 0..count.min(self.group_count()) {
            let group = self.group(first.wrapping_add(group));
            if let Some(leader) =
                self.leader_of(group).filter(|&leader| self.nodes[leader].responds(self.now))
            {
                self.ask_if_up(ClientOpKind::Propose, group, leader)?;
            }
        }
        Ok(())
    }
}
