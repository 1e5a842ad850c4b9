//! What state machines leave behind for the checks.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use logdrive_shard::{GroupId, LogIndex, Term};

/// A split that a state machine has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) child: GroupId,
    /// The child's first key. It means nothing if the machine is a user's.
    pub(crate) key: u32,
    /// The number of the parent's commands before the split. The child continues that count.
    pub(crate) place: u64,
    /// The child passes on all keys but its own. This too means nothing if the machine is a user's.
    pub(crate) inherits: bool,
}

impl Cut {
    pub(crate) fn new(child: GroupId, argument: &[u8], place: u64) -> Cut {
        Cut {
            child,
            key: argument.first().map_or(0, |key| (*key).into()),
            place,
            inherits: argument.len() > 1,
        }
    }
}

/// A merge that a state machine has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Join {
    pub(crate) left: GroupId,
    pub(crate) right: GroupId,
    /// The number of the left group's commands before the merge.
    pub(crate) place: u64,
    /// The number of the right group's commands, and their digest.
    pub(crate) taken: (u64, u64),
}

impl Join {
    /// The places that the merge takes in the left group's count, which ends above that of either group.
    pub(crate) fn places(&self) -> Range<u64> {
        self.place..self.place.max(self.taken.0) + 1
    }

    /// What each of those places adds to the digest.
    pub(crate) fn crc(&self) -> u32 {
        crc32c::crc32c(&self.taken.1.to_le_bytes())
    }
}

/// A change of a group's keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reshape {
    Cut(Cut),
    Join(Join),
}

/// Splits and merges that are not in the directory yet.
pub(crate) type CutLog = Rc<RefCell<Vec<Reshape>>>;

/// What a replica did about one command or split.
pub(crate) enum Step {
    /// It is about to apply the command.
    Command(LogIndex, Term, Vec<u8>),
    Reply(Vec<u8>),
    /// It is about to split off this child, with this argument.
    Split(GroupId, Vec<u8>),
    Digest(u64),
}

/// Steps that are not checked yet, each with its group and the number of commands before it.
pub(crate) type Steps = Vec<(GroupId, u64, Step)>;

pub(crate) type StepLog = Rc<RefCell<Steps>>;
