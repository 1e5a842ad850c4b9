//! Awkwardly timed membership changes: a second one before the first completes, one sent to a stale or newly
//! elected leader, or one whose leader crashes. Also checks that a change is answered only when complete.

use logdrive::api::Error;
use logdrive_shard::{GroupId, LogIndex};

use super::clock::{MICROSECOND, Nanos};
use super::faults::{Stop, TurnPoint};
use super::node::CoreAt;
use super::observer::{ChangedSlot, CheckResult, ensure};
use super::turn::took_over;
use super::world::World;

/// Marks the token of a membership change. The other bits hold the group.
const CHANGE: u64 = 1 << 63;
/// Maximum number of changes waiting for a new leader.
const WAITING_MAX: usize = 64;

/// The token of a change in a group.
pub(super) fn change_token(group: GroupId) -> u64 {
    CHANGE | group.0
}

/// Whether a token belongs to a membership change.
pub(super) fn is_change(token: u64) -> bool {
    token & CHANGE != 0
}

/// Outstanding membership changes.
#[derive(Debug, Default)]
pub(super) struct Operators {
    /// Changes for a group's next leader, each with its random choice.
    waiting: Vec<(GroupId, u32)>,
    /// Changes given to a core and not answered.
    open: Vec<(CoreAt, GroupId)>,
    /// Those that were outstanding when their core's level rose. The leader appends the result again, with replica numbers.
    upgraded: Vec<(CoreAt, GroupId)>,
}

/// What follows a membership change request.
enum FollowUp {
    /// Nothing; the operator waits for the answer.
    Patient,
    /// A second change after this delay.
    Again(Nanos),
    /// A change at every other node that believes it leads.
    Everywhere,
    /// The leader crashes after sending frames on this many links.
    Dies { frames: u8 },
    /// A change at the next leader, as soon as it is elected.
    NextLeader,
}

fn follow_up(choice: u32) -> FollowUp {
    match choice >> 24 & 7 {
        0 | 1 => FollowUp::Again(MICROSECOND * Nanos::from(choice >> 27) * 20),
        2 => FollowUp::Everywhere,
        3 | 4 => FollowUp::NextLeader,
        5 => FollowUp::Dies { frames: 1 + (choice >> 27 & 1) as u8 },
        _ => FollowUp::Patient,
    }
}

impl World {
    /// Requests a membership change. Returns the delay before a second request, if any.
    pub(super) fn order_change(&mut self, group: GroupId, leader: usize, choice: u32) -> Option<Nanos> {
        self.change(group, leader, choice);
        match follow_up(choice) {
            FollowUp::Patient => {}
            FollowUp::Again(after) => return Some(after),
            FollowUp::Everywhere => {
                for node in (0..self.nodes.len()).filter(|&node| node != leader) {
                    let believes = self
                        .live_home(node, group)
                        .is_some_and(|(at, slot)| self.core(at).is_some_and(|core| core.is_leader(slot)));
                    if believes {
                        self.reach("changes ordered from a leader of the past");
                        self.change(group, node, choice / 3);
                    }
                }
            }
            FollowUp::Dies { frames } => {
                self.reach("leaders lost with a change that few have");
                self.schedule_crash(
                    leader,
                    TurnPoint::AfterFrames(frames),
                    Stop::Kill,
                    4 * self.election_base(),
                );
            }
            FollowUp::NextLeader if self.operators.waiting.len() < WAITING_MAX => {
                self.operators.waiting.push((group, choice / 3));
            }
            FollowUp::NextLeader => {}
        }
        None
    }

    /// Submits waiting changes to newly elected leaders.
    pub(super) fn orders_for_new_leaders(&mut self, at: CoreAt, changed: &[ChangedSlot]) {
        if self.operators.waiting.is_empty() {
            return;
        }
        let node = self.node_of(at);
        for changed in changed.iter().filter(|changed| took_over(changed)) {
            let group = changed.now.id;
            let Some(place) = self.operators.waiting.iter().position(|waiting| waiting.0 == group) else {
                continue;
            };
            let (_, choice) = self.operators.waiting.swap_remove(place);
            self.reach("changes ordered from a new leader");
            self.change(group, node, choice);
        }
    }

    /// A change was handed to a core.
    pub(super) fn change_asked(&mut self, at: CoreAt, group: GroupId) {
        self.operators.open.push((at, group));
    }

    /// Forgets the changes outstanding at a stopped core.
    pub(super) fn forget_changes(&mut self, at: CoreAt) {
        self.operators.open.retain(|open| open.0 != at);
        self.operators.upgraded.retain(|open| open.0 != at);
    }

    /// Notes the changes outstanding at a core whose level rises.
    pub(super) fn note_upgraded_changes(&mut self, at: CoreAt) {
        self.operators.upgraded.extend(self.operators.open.iter().filter(|open| open.0 == at));
    }

    /// Checks the answer to a change.
    pub(super) fn change_answered(
        &mut self,
        at: CoreAt,
        token: u64,
        result: Result<LogIndex, Error>,
    ) -> CheckResult {
        let group = GroupId(token & !CHANGE);
        if let Some(place) = self.operators.open.iter().position(|open| *open == (at, group)) {
            self.operators.open.swap_remove(place);
        }
        let Ok(index) = result else {
            self.reach("changes refused");
            return Ok(());
        };
        self.reach("changes answered");
        let is_renumbered = self.operators.upgraded.extract_if(.., |open| *open == (at, group)).count() > 0;
        let others = is_renumbered || self.operators.open.contains(&(at, group));
        let Some((core, slot)) = self.replica(self.node_of(at), group) else { return Ok(()) };
        let (_, in_force) = core.membership(slot);
        // An operation on the group may have followed this change, and got far while a store was still applying.
        let others = others || (self.shape.is_dynamic && in_force > index);
        let commit = core.group_status(slot).raft.commit;
        ensure(others || in_force <= commit, "a membership change is answered only when complete", || {
            format!("answered with {index}; {in_force} is in force, {commit} is committed")
        })
        .map_err(|broken| broken.in_group(group).on_node(self.node_id(at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_is_known_by_its_token_and_operators_hurry_now_and_then() {
        let token = change_token(GroupId(7));
        assert!(is_change(token) && !is_change(12));
        let hurried = |follow_up| !matches!(follow_up, FollowUp::Patient);
        let count = (0..256_u32).filter(|drawn| hurried(follow_up(drawn << 24))).count();
        assert_eq!(count, 192, "six of eight");
        assert!(matches!(follow_up(3 << 27), FollowUp::Again(after) if after == 60 * MICROSECOND));
    }
}
