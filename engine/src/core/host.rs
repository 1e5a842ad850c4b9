//! [`Host`]: the half of a core that takes part in consensus.

use logdrive_shard::{Config as ShardConfig, Env, Group, Random};

use super::base::slot::put;
use super::dynamic::Dynamic;
use super::lifecycle::retirements::Retirements;
use super::log::promise::Promises;
use super::machine::clocks::Clocks;
use super::parts::{Parts, StepEffects};
use super::sink::StepSink;

/// The replicas of a core, and all that a step of one and its effects can reach. It knows nothing of the state machine.
pub(super) struct Host {
    /// By slot: the Raft state of each group.
    pub(super) rafts: Vec<Group>,
    /// The measure of the engine's own patience. Automatic timing may raise its election base, but never lowers it: disks and consumers
    /// are no faster on a fast network.
    pub(super) config: ShardConfig,
    /// What steps of groups get. It has the timeouts in use.
    pub(super) raft_config: ShardConfig,
    pub(super) random: Random,
    pub(super) parts: Parts,
    pub(super) promises: Promises,
    pub(super) retirements: Retirements,
    pub(super) dynamic: Dynamic,
    pub(super) clocks: Clocks,
}

impl Host {
    /// Puts a new Raft state into a slot. Its predecessor's leader must not count on it.
    pub(super) fn put_group(&mut self, slot: u32, group: Group) {
        if let Some(before) = self.rafts.get(slot as usize).filter(|before| before.leader().is_some()) {
            self.parts.peers.withdraw_support(before.leader());
        }
        self.parts.terms.forget(slot);
        self.parts.requests.freshness.forget(slot);
        put(&mut self.rafts, slot, group);
    }

    /// Runs one step of a group. Follow it with the writes that belong to the step, and then with `end_step`.
    pub(super) fn step<R>(
        &mut self,
        slot: u32,
        input: impl FnOnce(&mut Group, &mut Env<'_, StepSink<'_>>) -> R,
    ) -> R {
        let group = &mut self.rafts[slot as usize];
        self.parts.counters.steps += 1;
        self.parts.effects = StepEffects { commit: group.commit(), ..StepEffects::default() };
        let now = self.parts.now;
        let mut sink = StepSink { parts: &mut self.parts, slot };
        input(group, &mut Env { now, config: &self.raft_config, random: &mut self.random, sink: &mut sink })
    }
}
