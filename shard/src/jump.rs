//! Letting a group's index jump ahead, for a merge with a group whose log is much longer.
//!
//! 1. The leader appends [`Intent::Jump`], which names an index and a term far above its own. Only empty entries may follow it.
//! 2. Each member that has applied that entry writes its state as a snapshot with this index and term. All get the same.
//! 3. It enters that term and restarts its log there. An ordinary election follows.
//!
//! Members do this independently, and one that lags gets the snapshot from a peer. Meanwhile, a member that has not jumped may still be
//! elected. It has the entry, which is committed, so it appends only empty ones, and those below the start of a member's log are
//! acknowledged unseen. A jump may thus lose empty entries, but never a write: those come only from a leader whose log starts at the jump.
//! The new term keeps a member that has jumped ahead of every log without the entry.

use crate::role::RoleState;
use crate::{Env, Group, GroupId, Intent, LogIndex, NodeId, Sink, SnapshotDecision, SnapshotMeta, Term};

/// The least distance in index and term. Each election appends an entry, and no jump takes this many elections.
const DISTANCE: u64 = 1 << 20;
/// The same for the index of a jump that needs no snapshot file, and so waits for no room.
const SHORT_DISTANCE: u64 = 1 << 16;

impl Group {
    /// The intent that takes this log beyond `index`, and then goes on to absorb `right`.
    #[doc(hidden)]
    pub fn jump_beyond(&self, index: LogIndex, right: GroupId, ends_sessions: bool) -> Intent {
        let (index, term) = (index.max(self.tail.last).plus(DISTANCE), Term(self.term.0 + DISTANCE));
        Intent::Jump { right, index, term, ends_sessions }
    }

    /// Like [`Group::jump_beyond`], but no further than needed: the next group to absorb this one has to cross any excess.
    #[doc(hidden)]
    pub fn jump_to(&self, index: LogIndex, right: GroupId, ends_sessions: bool) -> Intent {
        let (index, term) = (index.max(self.tail.last.plus(SHORT_DISTANCE)), Term(self.term.0 + DISTANCE));
        Intent::Jump { right, index, term, ends_sessions }
    }

    /// Whether the caller may propose an empty entry before the jump to `index`.
    #[doc(hidden)]
    pub fn has_room_before(&self, index: LogIndex) -> bool {
        self.tail.last.0 < self.membership_index().0.midpoint(index.0)
    }

    /// The snapshot that ends a jump, once its entry is committed. A member that is fenced or has lost data waits for a leader's instead.
    #[doc(hidden)]
    pub fn jumps_to(&self) -> Option<SnapshotMeta> {
        let &Intent::Jump { right, index, term, .. } = self.membership().intent()? else { return None };
        (self.membership_index() <= self.commit && self.tail.last < index && !self.has_losses()).then(|| {
            let membership = self.membership().with_intent(Some(Intent::PrepareMerge { right }));
            SnapshotMeta { index, term, membership, membership_index: index }
        })
    }

    /// Restarts the log after the durable snapshot of [`Group::jumps_to`]. The caller continues as after [`SnapshotDecision::Replace`].
    #[doc(hidden)]
    pub fn end_jump<S: Sink>(&mut self, env: &mut Env<'_, S>, snapshot: &SnapshotMeta) -> SnapshotDecision {
        if self.term < snapshot.term {
            self.adopt_term(env, snapshot.term);
        } else if !matches!(self.role, RoleState::Follower(_)) {
            // A term must not have entries on both sides of the jump.
            self.withdraw_lease_support(env);
            self.become_follower(env, self.term, NodeId::NONE);
        }
        self.save(env);
        self.end_refounding(env, snapshot)
    }
}
