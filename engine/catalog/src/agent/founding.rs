//! Creating the first catalog, on the voters of group 1.
//!
//! Its leader does that once every node has said that it knows of none. A silent node might hold one. Leaders with the first
//! configuration all create the same group. After a move, an earlier leader may still be creating one on other voters. So the leader
//! first publishes a *claim*. A node repeats the highest claim once its own creation has ended, and begins none with a lower one.

use logdrive_formats::api::GroupOperation;
use logdrive_shard::NodeId;

use super::{Agent, Job};
use crate::CATALOG_GROUPS;

/// After the first round, no other node creates a catalog. The second finds one whose founder has crashed and forgotten it.
const ROUNDS: u8 = 2;

impl Agent {
    pub(super) fn maybe_found(&mut self) {
        if self.own.catalog.is_some() {
            self.own.founder = None;
            return;
        }
        if self.tasks.keys().any(|task| task.job == Job::Found) {
            return;
        }
        self.own.founder = self.bulletins.values().map(|it| it.founder).fold(self.own.founder, Ord::max);
        let Some(first) = self.own.leads.get(&1).filter(|first| first.is_settled) else { return };
        let (version, voters) =
            (first.record.version, first.record.voters.iter().copied().map(NodeId).collect());
        let (_, changed_at) = version;
        let claims = changed_at > 0;
        for round in 1..=ROUNDS {
            let claim = claims.then_some((version, round));
            self.own.founder = self.own.founder.max(claim);
            let yields = |node: &u32| {
                self.bulletin(*node).map_or(self.excused.contains(node), |it| it.founder >= claim)
            };
            if !self.nodes.keys().all(yields) {
                return;
            }
        }
        if self.own.founder.is_none_or(|(highest, _)| highest <= version) {
            self.operate(Job::Found, CATALOG_GROUPS.start, GroupOperation::Create { voters });
        }
    }
}
