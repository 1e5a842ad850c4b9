//! Every order of a recovery that deletes a replica.
//!
//! Each rests on a census that all cores have answered, and goes to no node before all were checked. Any part of an order may arrive
//! without the rest. The next run then comes to the same decision from the fences, empty replicas and tombstones that it finds.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, ReplicaNumber};

use super::decide::Decision;
use super::survey::{Census, GroupKey, Survivor, ask_all, is_removed};
use super::types::RecoverError;
use super::{Fencing, POLLS_PER_ELECTION, Run};
use crate::ask::{PATIENCE, Place};
use crate::mutant;
use crate::wire::maintenance::Question;
use crate::wire::maintenance::recovery::{Abandon, Discard, Dismiss, Dissolve};

impl Run<'_> {
    /// Deletes the copies that are given up, once all members of their groups are fenced. A leader would keep its copy, and send the
    /// others the same entries again.
    pub(super) fn abandon(&mut self, census: &Census) -> Result<(), RecoverError> {
        let copies = match mutant::GIVES_UP_FOLLOWERS_ONLY.on() {
            true => census.given_up().flat_map(|(key, all)| all.iter().map(|it| (it.place, key.0))).collect(),
            false => self.stop_given_up(census)?,
        };
        (self.options.on_step)("deleting the copies that are given up");
        self.order(copies, |groups| Abandon { groups })
    }

    /// Returns the copies to delete, unless any member of their groups has not stopped.
    fn stop_given_up(&mut self, before: &Census) -> Result<Vec<(Place, GroupId)>, RecoverError> {
        let groups = Vec::from_iter(before.given_up().map(|(key, survivors)| Fencing {
            key,
            survivors,
            members: survivors.iter().filter(|it| it.number().is_some()).collect(),
            highest_index: survivors.iter().map(Survivor::highest_index).max().unwrap_or_default(),
            number: ReplicaNumber::NONE,
        }));
        let ((floors, census), mut copies) = (self.fence(before, groups.into_iter())?, Vec::new());
        for (key, floor) in &floors {
            assert!(
                self.options.give_up.contains(&key.0) && !self.healthy.contains(key),
                "group {}: it is given up without an order, or although it works",
                key.0
            );
            // The operator has not accepted the loss of one that has failed since.
            let was_planned =
                |place| before.groups[key].iter().any(|it| it.place == place && it.given_up.is_some());
            for member in census.groups.get(key).into_iter().flatten().filter(|it| it.number().is_some()) {
                if !member.is_fenced_at(*floor) {
                    return Err(RecoverError::CannotGiveUp { group: key.0, node: member.node() });
                }
                copies.extend(
                    member.given_up.filter(|_| was_planned(member.place)).map(|_| (member.place, key.0)),
                );
            }
        }
        Ok(copies)
    }

    /// Ends the groups that others have absorbed, and waits until a survivor of each has a durable tombstone.
    ///
    /// A replica keeps its data until its node has applied the merge, which may need the absorbing group's refounding. It ends by
    /// itself then, and only a patient call waits for that. Returns whether any is left.
    pub(super) fn dissolve(
        &mut self,
        census: &Census,
        decision: &Decision<'_>,
        is_patient: bool,
    ) -> Result<bool, RecoverError> {
        let mut orders = BTreeMap::<Place, Dissolve>::new();
        for (key, (index, last)) in &decision.absorbed {
            assert!(!decision.continues(key), "group {}: it ends and continues", key.0);
            for survivor in &census.groups[*key] {
                orders.entry(survivor.place).or_default().groups.push((key.0.0, index.0, last.encode()));
            }
        }
        let (orders, give_up) = (Vec::from_iter(orders), self.transport.now().after(PATIENCE));
        let mut open: Vec<_> = decision.absorbed.iter().map(|absorbed| absorbed.0).collect();
        while let Some(key) = open.first() {
            if self.transport.now() >= give_up {
                return Err(RecoverError::Stuck { group: key.0, count: open.len() });
            }
            ask_all(self.transport, &orders)?;
            self.transport.sleep(self.election / POLLS_PER_ELECTION);
            let census = self.census()?;
            let is_buried = |survivor: &Survivor| {
                survivor.report.is_durable && is_removed(std::slice::from_ref(survivor))
            };
            let survivors = |key: &GroupKey| census.groups.get(key).into_iter().flatten();
            open.retain(|key| !survivors(key).any(is_buried));
            let is_awaited = |key: &&GroupKey| survivors(key).any(|survivor| survivor.details.is_awaited);
            if open.iter().all(is_awaited) && (!is_patient || self.transport.now() >= give_up) {
                break;
            }
        }
        Ok(!open.is_empty())
    }

    /// Removes the groups that have only empty replicas.
    pub(super) fn discard(&mut self, census: &Census, decision: &Decision<'_>) -> Result<(), RecoverError> {
        let mut replicas = Vec::new();
        for key in &decision.discards {
            for survivor in &census.groups[*key] {
                let (group, node) = (key.0, survivor.node());
                assert!(
                    !survivor.has_state() && survivor.given_up.is_none(),
                    "group {group}: it is removed while node {node} has a copy"
                );
                replicas.push((survivor.place, group));
            }
        }
        self.order(replicas, |groups| Discard { groups })
    }

    /// Lets the replicas go that the census has kept, and that no recovery needs.
    pub(super) fn dismiss(&mut self, decision: &Decision<'_>) -> Result<(), RecoverError> {
        assert!(decision.choices.is_empty(), "replicas are let go before all groups are recovered");
        if decision.dismissed.is_empty() {
            return Ok(());
        }
        self.order(decision.dismissed.clone(), |groups| Dismiss { groups })
    }

    /// Sends each core one order for its groups.
    fn order<Q: Question>(
        &mut self,
        replicas: Vec<(Place, GroupId)>,
        order: fn(Vec<u64>) -> Q,
    ) -> Result<(), RecoverError> {
        let mut by_core = BTreeMap::<Place, Vec<u64>>::new();
        for (place, group) in replicas {
            by_core.entry(place).or_default().push(group.0);
        }
        let orders = Vec::from_iter(by_core.into_iter().map(|(place, groups)| (place, order(groups))));
        ask_all(self.transport, &orders).map(drop)
    }
}
