//! What state machines leave behind for the checks.

use std::cell::RefCell;
use std::rc::Rc;

use logdrive_shard::{GroupId, LogIndex};

/// A split that a state machine has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) child: GroupId,
    /// The child's first key.
    pub(crate) key: u32,
    /// The number of the parent's commands before the split. The child continues that count.
    pub(crate) place: u64,
}

/// Cuts that are not in the directory yet.
pub(crate) type CutLog = Rc<RefCell<Vec<Cut>>>;

/// What a replica did about one command.
pub(crate) enum Step {
    /// It is about to apply the command.
    Command(LogIndex, Vec<u8>),
    Reply(Vec<u8>),
    /// The digest after the command.
    Digest(u64),
}

/// Steps that are not checked yet, each with its group and the position of its command.
pub(crate) type Steps = Vec<(GroupId, u64, Step)>;

pub(crate) type StepLog = Rc<RefCell<Steps>>;
