//! [`Rafts`]: the Raft state of a core's groups.

use std::ops::{Deref, DerefMut};

use logdrive_shard::{Config as ShardConfig, Env, Group, Random};

use crate::base::slot::put;
use crate::parts::{Parts, StepEffects};
use crate::sink::StepSink;

/// The groups by slot, and the inputs that their steps share.
pub(crate) struct Rafts {
    pub(crate) groups: Vec<Group>,
    /// It has the timeouts in use.
    pub(crate) step_config: ShardConfig,
    /// The system groups that span a remote link, and their longer timeouts.
    remote_slots: Vec<u32>,
    remote_config: ShardConfig,
    pub(crate) random: Random,
}

impl Rafts {
    pub(crate) fn new(slots: usize, step_config: ShardConfig, seed: u64) -> Rafts {
        let (remote_slots, remote_config) = (Vec::new(), step_config.clone());
        Rafts {
            groups: Vec::with_capacity(slots),
            step_config,
            remote_slots,
            remote_config,
            random: Random::new(seed),
        }
    }

    /// Call it when the links' timeouts may have changed.
    pub(crate) fn follow_remote_links(&mut self, parts: &Parts) {
        self.remote_slots.clear();
        self.remote_config.election_base = parts.config.election_base;
        for link in parts.peers.iter().filter(|link| !link.remote_system_slots().is_empty()) {
            self.remote_config.election_base = self.remote_config.election_base.max(link.timeout());
            self.remote_slots.extend(link.remote_system_slots());
        }
        self.remote_slots.dedup();
    }

    /// Puts a new Raft state into a slot. Its predecessor's leader must not count on it.
    pub(crate) fn put(&mut self, parts: &mut Parts, slot: u32, group: Group) {
        if let Some(before) = self.groups.get(slot as usize).filter(|before| before.leader().is_some()) {
            parts.peers.withdraw_support(before.leader());
        }
        parts.terms.forget(slot);
        parts.requests.freshness.forget(slot);
        put(&mut self.groups, slot, group);
    }

    /// Runs one step of a group. Follow it with the writes that belong to the step, and then with `end_step`.
    pub(crate) fn step<R>(
        &mut self,
        parts: &mut Parts,
        slot: u32,
        input: impl FnOnce(&mut Group, &mut Env<'_, StepSink<'_>>) -> R,
    ) -> R {
        let group = &mut self.groups[slot as usize];
        parts.counters.steps += 1;
        parts.effects = StepEffects { commit: group.commit(), ..StepEffects::default() };
        let now = parts.now;
        let mut sink = StepSink { parts, slot };
        let is_remote = !self.remote_slots.is_empty() && self.remote_slots.contains(&slot);
        let config = if is_remote { &self.remote_config } else { &self.step_config };
        input(group, &mut Env { now, config, random: &mut self.random, sink: &mut sink })
    }
}

impl Deref for Rafts {
    type Target = [Group];

    #[inline]
    fn deref(&self) -> &[Group] {
        &self.groups
    }
}

impl DerefMut for Rafts {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Group] {
        &mut self.groups
    }
}
