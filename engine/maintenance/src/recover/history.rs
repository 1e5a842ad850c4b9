//! What the survivors remember of their cluster, and the new history that a recovery gives them (`wire/history.rs`).

use std::collections::BTreeSet;

use logdrive_shard::{GroupId, NodeId, Random};

use super::survey::ask_all;
use super::types::{RecoverError, RecoveryPlan};
use crate::api::is_system_group;
use crate::ask::{PATIENCE, ask_if_known, for_nodes, met};
use crate::transport::Transport;
use crate::wire::history::{History, RECOVERIES_MAX};
use crate::wire::maintenance::common::{Adopt, Invite, Memory, Recall};
use crate::wire::maintenance::{LEVEL_WITH_HISTORIES, Question};
use crate::wire::may_have_emptied;

/// The answers of the survivors whose builds have histories.
pub(super) struct Memories(Vec<(NodeId, Memory)>);

impl Memories {
    /// Fails unless all are in one history, or invited to it.
    pub(super) fn recall(transport: &mut dyn Transport, nodes: &[NodeId]) -> Result<Memories, RecoverError> {
        let mut all = Memories(Vec::new());
        for (&node, answer) in nodes.iter().zip(ask_if_known(transport, &for_nodes(nodes, &Recall), PATIENCE))
        {
            all.0.extend(
                answer
                    .map_err(|error| RecoverError::Unreachable { node, error })?
                    .map(|memory| (node, memory)),
            );
        }
        let Some((node, latest)) = all.latest() else { return Ok(all) };
        let is_foreign = |(_, Memory { standing, is_unconnected, .. }): &&(NodeId, Memory)| {
            let is_invited = latest.id() != 0 && standing.invitation.id() == latest.id();
            standing.history.id() != latest.id() && !is_invited && !is_unconnected
        };
        match all.0.iter().find(is_foreign) {
            Some(&(other, _)) => Err(RecoverError::OtherHistory { node, other }),
            None => Ok(all),
        }
    }

    /// The history that no other survivor's descends from, and a node that is in it.
    fn latest(&self) -> Option<(NodeId, &History)> {
        let histories = self.0.iter().map(|(node, memory)| (*node, &memory.standing.history));
        histories.reduce(|best, other| if other.1.descends_from(best.1.id()) { other } else { best })
    }

    /// See [`met`].
    pub(super) fn met(&self) -> BTreeSet<NodeId> {
        met(self.0.iter().map(|(_, memory)| memory))
    }

    /// How many earlier recoveries they remember.
    pub(super) fn recoveries(&self) -> usize {
        self.latest().map_or(0, |(_, history)| history.recoveries.len())
    }

    /// Adds how old the survivors' states and the last backup are.
    pub(super) fn describe(&self, lost: &[NodeId], plan: &mut RecoveryPlan) {
        let last_contact = |(node, memory): &(NodeId, Memory)| {
            Some((
                *node,
                memory
                    .heard_ms
                    .iter()
                    .filter(|heard| lost.contains(&NodeId(heard.0)))
                    .map(|heard| heard.1)
                    .max()?,
            ))
        };
        plan.last_contacts_ms = self.0.iter().filter_map(last_contact).collect();
        plan.last_backup_ms =
            self.0.iter().map(|(_, memory)| memory.backup_ms).max().filter(|time| *time > 0);
    }

    /// Moves all `nodes` to a new history, unless the cluster is below its level, or the recovery has nothing to do. `down` are the
    /// groups that it leaves down, or `None` if it gives all such groups up.
    pub(super) fn begin_history(
        &self,
        transport: &mut dyn Transport,
        nodes: &[NodeId],
        has_work: bool,
        down: Option<Vec<GroupId>>,
    ) -> Result<(), RecoverError> {
        let memories = || self.0.iter().map(|(_, memory)| memory);
        let has_level =
            self.0.len() == nodes.len() && memories().all(|memory| memory.level >= LEVEL_WITH_HISTORIES);
        let Some((_, latest)) = self.latest().filter(|_| has_level) else { return Ok(()) };
        // An invitation replaces the one before, so an interrupted adoption is finished first.
        let late = self.0.iter().filter(|(_, memory)| memory.standing.adopted(latest.id()).is_some());
        tell(transport, &Vec::from_iter(late.map(|(node, _)| *node)), &Adopt(latest.id()))?;
        let before: BTreeSet<u64> =
            memories().flat_map(|memory| &memory.standing.history.down).copied().collect();
        let data_groups = |down: Vec<GroupId>| {
            down.into_iter().filter(|group| !is_system_group(*group)).map(|group| group.0)
        };
        let may_empty = down.is_none() || may_have_emptied(latest.id());
        let down: BTreeSet<u64> =
            down.map(|down| data_groups(down).chain(before.clone()).collect()).unwrap_or_default();
        if !has_work && down == before && !memories().any(|memory| memory.standing.is_left_out) {
            return Ok(());
        }
        let seeds = [transport.unix_ms(), transport.now().0]
            .into_iter()
            .chain(nodes.iter().map(|node| node.0.into()));
        let id = seeds.fold(latest.id(), |mixed, seed| Random::new(mixed ^ seed).next_u64());
        let id = if may_empty { (id | 2) & !1 } else { id | 1 };
        let ancestors = &latest.recoveries[latest.recoveries.len().saturating_sub(RECOVERIES_MAX - 1)..];
        let (recoveries, participants) =
            ([ancestors, &[id]].concat(), nodes.iter().map(|node| node.0).collect());
        tell(
            transport,
            nodes,
            &Invite(History { recoveries, participants, down: down.into_iter().collect() }),
        )?;
        tell(transport, nodes, &Adopt(id))
    }
}

/// Fails unless each of the nodes carries out the order.
pub(super) fn tell<Q: Question<Answer = Result<(), String>> + Clone>(
    transport: &mut dyn Transport,
    nodes: &[NodeId],
    order: &Q,
) -> Result<(), RecoverError> {
    let answers = if nodes.is_empty() { Vec::new() } else { ask_all(transport, &for_nodes(nodes, order))? };
    nodes.iter().zip(answers).try_for_each(|(&node, done)| {
        done.map_err(|error| RecoverError::Unreachable { node, error: error.into() })
    })
}
