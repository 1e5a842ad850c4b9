//! What state machines leave behind for the checks.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use logdrive::kv::slots::Split;
use logdrive_shard::{GroupId, LogIndex, Term};

use super::keys::{SLOTS_PER_KEY, decode_split};

/// A split that a state machine has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) child: GroupId,
    /// The child's first key. It means nothing if the machine is a user's.
    pub(crate) key: u32,
    /// The number of the parent's commands before the split. The child continues that count.
    pub(crate) place: u64,
    /// This too means nothing if the machine is a user's.
    pub(crate) forwarding: Forwarding,
}

/// Which requests the halves of a split pass on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forwarding {
    /// Each passes all higher keys to its upper neighbour, as the key-value machine does.
    Upwards,
    /// The same between key ranges.
    Ordered,
    /// The child also passes lower keys to its parent.
    BothWays,
}

impl Cut {
    pub(crate) fn new(child: GroupId, argument: &[u8], place: u64) -> Cut {
        let (key, forwarding) = match (Split::decode(argument), decode_split(argument)) {
            (Some(split), _) => {
                let first = split.halves(None, child).1.slots().start;
                ((first / SLOTS_PER_KEY).into(), Forwarding::Upwards)
            }
            (None, (key, Some(_))) => (key[0].into(), Forwarding::BothWays),
            (None, (key, None)) => (key.first().map_or(0, |key| (*key).into()), Forwarding::Ordered),
        };
        Cut { child, key, place, forwarding }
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
    /// The log did not have the data.
    pub(crate) is_in_place: bool,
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

/// What a replica did about one entry or read.
pub(crate) enum Step {
    /// It is about to apply the command.
    Command(LogIndex, Term, Vec<u8>),
    Reply(Vec<u8>),
    /// It is about to split off this child, with this argument.
    Split(GroupId, Vec<u8>),
    /// It is about to absorb this group, which has this state.
    Merge(GroupId, Vec<u8>),
    /// It is about to apply an entry of the engine, which advances or corrects the time.
    Time(LogIndex, Vec<u8>),
    /// It has answered this attempt at this time.
    Read {
        attempt: u64,
        time: u64,
    },
    Digest(u64),
}

impl Step {
    /// The step of a read, if it has a time. Its request begins with the attempt number.
    pub(super) fn of_read(request: &[u8], time: u64) -> Option<Step> {
        let attempt = request.first_chunk().copied().map(u64::from_le_bytes).filter(|_| time > 0)?;
        Some(Step::Read { attempt, time })
    }
}

/// Steps that are not checked yet, each with its group and the number of commands before it.
pub(crate) type Steps = Vec<(GroupId, u64, Step)>;

pub(crate) type StepLog = Rc<RefCell<Steps>>;
