//! What state machines leave behind for the checks.

use std::cell::RefCell;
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
}

impl Cut {
    pub(crate) fn new(child: GroupId, argument: &[u8], place: u64) -> Cut {
        Cut { child, key: argument.first().map_or(0, |key| (*key).into()), place }
    }
}

/// Cuts that are not in the directory yet.
pub(crate) type CutLog = Rc<RefCell<Vec<Cut>>>;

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
