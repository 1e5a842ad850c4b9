//! Terms, commit indexes and campaigns, checked after each turn and in outgoing frames.

use std::collections::BTreeSet;

use logdrive::core::GroupSummary;
use logdrive::wire::FrameView;
use logdrive_shard::{GroupId, Intent, LogIndex, NodeId, Role, Term};

use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::world::state::{Observer, World};

/// Checks that terms and indexes advance in order.
#[derive(Default)]
pub struct Terms {
    /// Campaigns preceded by a pre-vote, or begun by the leader of a group that splits or merges.
    pre_voted: BTreeSet<(GroupId, NodeId, Term)>,
}

/// Compares consecutive turns within one boot.
fn grows(before: &GroupSummary, now: &GroupSummary, panics: u64) -> CheckResult {
    ensure(now.term >= before.term, "terms never go back", || format!("{} after {}", now.term, before.term))?;
    // A removed member discards its log but keeps its term.
    let was_reset = now.last == LogIndex(0) && now.commit == LogIndex(0);
    ensure(now.commit >= before.commit || was_reset, "commit indexes never go back", || {
        format!("{} after {}", now.commit, before.commit)
    })?;
    // After a panic, the replacement state machine applies everything again.
    ensure(
        now.applied >= before.applied || was_reset || panics > 0,
        "applied indexes never go back",
        || format!("{} after {}", now.applied, before.applied),
    )?;
    let ordered = now.applied <= now.commit && now.commit <= now.last && now.durable <= now.last;
    ensure(ordered, "applied <= commit <= last, and durable <= last", || format!("{now:?}"))
}

impl Observer for Terms {
    fn name(&self) -> &'static str {
        "terms"
    }

    fn outlasts_recovery(&self) -> bool {
        true
    }

    fn turned(&mut self, world: &World, core: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        let panics = world.core(core).map_or(0, |core| core.panics());
        for ChangedSlot { slot, before, now } in changed {
            let intent = world.core(core).and_then(|core| core.membership(*slot).0.intent());
            let may_renew = matches!(
                intent,
                Some(Intent::Split { .. } | Intent::PrepareMerge { .. } | Intent::Absorb { .. })
            );
            if may_renew && (before.role, now.role) == (Role::Leader, Role::Candidate) {
                self.pre_voted.insert((now.id, world.node_id(core), now.term));
            }
            grows(before, now, panics)
                .map_err(|broken| broken.in_group(now.id).on_node(world.node_id(core)))?;
        }
        Ok(())
    }

    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        let node = world.node_id(from);
        for (address, vote) in frame.vote_requests() {
            let Some(group) = world.addressee(to, address) else { continue };
            self.campaigns(group, node, vote.term, vote.pre_vote, vote.transfer)
                .map_err(|broken| broken.in_group(group).on_node(node))?;
        }
        Ok(())
    }
}

impl Terms {
    fn campaigns(
        &mut self,
        group: GroupId,
        node: NodeId,
        term: Term,
        is_pre_vote: bool,
        ordered: bool,
    ) -> CheckResult {
        let campaign = (group, node, term);
        if is_pre_vote {
            self.pre_voted.insert(campaign);
        }
        ensure(
            ordered || self.pre_voted.contains(&campaign),
            "a campaign follows a pre-vote or a transfer",
            || format!("in term {term}"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary() -> GroupSummary {
        GroupSummary {
            id: GroupId(1),
            role: Role::Follower,
            term: Term(3),
            leader: NodeId(1),
            commit: LogIndex(5),
            applied: LogIndex(4),
            last: LogIndex(7),
            durable: LogIndex(6),
        }
    }

    #[test]
    fn detects_term_or_index_regression() {
        let before = summary();
        let assertion = |now: GroupSummary| grows(&before, &now, 0).err().map(|broken| broken.assertion);
        assert_eq!(assertion(before), None);
        assert_eq!(assertion(GroupSummary { term: Term(2), ..before }), Some("terms never go back"));
        let back = GroupSummary { commit: LogIndex(4), ..before };
        assert_eq!(assertion(back), Some("commit indexes never go back"));
        let back = GroupSummary { applied: LogIndex(3), ..before };
        assert_eq!(assertion(back), Some("applied indexes never go back"));
        let wrong = GroupSummary { commit: LogIndex(8), ..before };
        assert_eq!(assertion(wrong), Some("applied <= commit <= last, and durable <= last"));
        let was_reset = GroupSummary {
            commit: LogIndex(0),
            applied: LogIndex(0),
            last: LogIndex(0),
            durable: LogIndex(0),
            ..before
        };
        assert_eq!(assertion(was_reset), None);
    }

    #[test]
    fn detects_campaign_without_pre_vote_or_transfer() {
        let mut terms = Terms::default();
        let (group, node) = (GroupId(1), NodeId(2));
        terms.campaigns(group, node, Term(4), true, false).unwrap();
        terms.campaigns(group, node, Term(4), false, false).unwrap();
        terms.campaigns(group, node, Term(6), false, true).unwrap();
        let broken = terms.campaigns(group, node, Term(5), false, false).unwrap_err();
        assert_eq!(broken.assertion, "a campaign follows a pre-vote or a transfer");
    }
}
