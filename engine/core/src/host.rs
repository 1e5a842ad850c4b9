//! [`Host`]: the half of a core that takes part in consensus.

use logdrive_shard::{Config as ShardConfig, Env, Group, Random};

use crate::base::slot::put;
use crate::owners::dynamic::Dynamic;
use crate::owners::lifecycle::retirements::Retirements;
use crate::owners::log::promise::Promises;
use crate::owners::machine::clocks::Clocks;
use crate::parts::{Parts, StepEffects};
use crate::sink::StepSink;

/// The replicas of a core, and all that a step of one and its effects can reach. It knows nothing of the state machine.
pub(crate) struct Host {
    /// By slot: the Raft state of each group.
    pub(crate) rafts: Vec<Group>,
    /// The measure of the engine's own patience. Automatic timing may raise its election base, but never lowers it: disks and consumers
    /// are no faster on a fast network.
    pub(crate) config: ShardConfig,
    /// What steps of groups get. It has the timeouts in use.
    pub(crate) raft_config: ShardConfig,
    pub(crate) random: Random,
    pub(crate) parts: Parts,
    pub(crate) promises: Promises,
    pub(crate) retirements: Retirements,
    pub(crate) dynamic: Dynamic,
    pub(crate) clocks: Clocks,
}

impl Host {
    /// Puts a new Raft state into a slot. Its predecessor's leader must not count on it.
    pub(crate) fn put_group(&mut self, slot: u32, group: Group) {
        if let Some(before) = self.rafts.get(slot as usize).filter(|before| before.leader().is_some()) {
            self.parts.peers.withdraw_support(before.leader());
        }
        self.parts.terms.forget(slot);
        self.parts.requests.freshness.forget(slot);
        put(&mut self.rafts, slot, group);
    }

    /// Runs one step of a group. Follow it with the writes that belong to the step, and then with `end_step`.
    pub(crate) fn step<R>(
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
