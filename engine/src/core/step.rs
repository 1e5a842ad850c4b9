//! Stepping one Raft group, and handling the effects of the step.

use logdrive_shard::{Env, Group, NodeId};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::parts::{Parts, StepEffects};
use crate::core::sink::StepSink;
use crate::core::state::Core;
use crate::mutant;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Runs one step of a group. Follow it with the writes that belong to the step, and then with [`Core::end_step`].
    pub(in crate::core) fn step<R>(
        &mut self,
        slot: u32,
        input: impl FnOnce(&mut Group, &mut Env<'_, StepSink<'_, D>>) -> R,
    ) -> R {
        let group = &mut self.raft[slot as usize];
        self.parts.counters.steps += 1;
        self.parts.effects = StepEffects { commit: group.commit(), ..StepEffects::default() };
        let now = self.parts.now;
        let mut sink = StepSink { parts: &mut self.parts, slot };
        input(group, &mut Env { now, config: &self.config, random: &mut self.random, sink: &mut sink })
    }

    /// Handles the effects of a step.
    #[inline(never)]
    pub(in crate::core) fn end_step(&mut self, slot: u32) {
        self.end_step_inline(slot);
    }

    /// [`Core::end_step`] for the few steps that every entry takes.
    #[inline(always)]
    pub(in crate::core) fn end_step_inline(&mut self, slot: u32) {
        let StepEffects { committed, leadership_lost_at, reads_lost, members_changed, .. } =
            self.parts.effects;
        if reads_lost || leadership_lost_at.is_some() {
            self.fail_requests_of_lost_leader(slot);
        }
        let group = &self.raft[slot as usize];
        self.parts.log.end_step(&self.parts.groups[slot], &mut self.parts.counters);
        if committed {
            if group.applicable() > self.parts.groups[slot].applied || mutant::APPLIES_UNDURABLE.on() {
                self.parts.groups.queue_apply(slot);
            }
            if group.is_leader() && group.has_peers() {
                self.parts.groups.queue_commit_notice(slot, self.parts.now, self.parts.settings.commit_delay);
            }
        }
        self.parts.groups.arm(slot, group.next_deadline());
        if members_changed {
            self.on_members_changed(slot);
        }
    }

    #[cold]
    fn fail_requests_of_lost_leader(&mut self, slot: u32) {
        let Parts { effects, requests, groups, now, .. } = &mut self.parts;
        if effects.reads_lost {
            requests.fail_unconfirmed_reads(slot, NodeId::NONE);
        }
        if let Some(commit) = effects.leadership_lost_at {
            requests.on_leadership_lost(groups, *now, slot, commit, self.raft[slot as usize].leader());
        }
    }
}
