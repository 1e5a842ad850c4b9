//! A core's part in moving replicas between the cores of its node. `activities/rehome` drives it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use logdrive_shard::{GroupId, LogIndex, Moment, NodeId, Term};
use logdrive_wal::{ReadDone, Ticket};

use crate::base::erased_machine::Opaque;
use crate::base::generation::Generation;
use crate::base::passage::{Cargo, CoreMoveError};
use crate::base::whereabouts::Stay;
use crate::ids::{CoreId, PortId};
use crate::owners::apply::disk::worker::rehome::RecordTask;
use crate::owners::machine::sessions::SavedSessions;
use crate::owners::recovery::group::RecoveredGroup;
use crate::owners::recovery::leftovers::Departure;
use crate::snapshot::{ReadId, SnapshotId, StoreEvent, WriteId};

pub(crate) type MoveReply = Box<dyn FnOnce(Result<(), CoreMoveError>) + Send>;

#[derive(Default)]
pub(crate) struct Rehoming {
    pub(crate) leaving: Option<Box<Leaving>>,
    pub(crate) arriving: Option<Box<Arriving>>,
    /// No replica arrives while there are any.
    pub(crate) leftovers: VecDeque<Leftover>,
    /// As the start has found them, until the node has decided where its groups are.
    pub(crate) departures: Vec<Departure>,
    pub(crate) job: Job,
    /// The snapshot that a move is reading, and the events of that read.
    pub(crate) file_read: Option<ReadId>,
    pub(crate) file_events: Vec<StoreEvent>,
    /// The token of a move's read of the log, and its result.
    pub(crate) log_read: Option<u64>,
    pub(crate) log_result: Option<ReadDone>,
    /// By slot: the end of the last lease that a program has taken.
    pub(crate) pledges: BTreeMap<u32, Moment>,
    /// The requests of backups and recoveries that wait for a replica to arrive, each with its deadline.
    pub(crate) questions: VecDeque<((PortId, u64), Vec<u8>, Moment)>,
    /// The followers that have left a link, and until when their leaders here still count them as in contact.
    pub(crate) absent: BTreeMap<(GroupId, NodeId), Moment>,
    /// When a move last got on. It is polled often for a while after that.
    pub(crate) active_at: Moment,
}

impl Rehoming {
    pub(crate) fn is_idle(&self) -> bool {
        self.leaving.is_none()
            && self.arriving.is_none()
            && self.leftovers.is_empty()
            && self.questions.is_empty()
            && self.absent.is_empty()
    }

    /// Whether the group's replica is about to leave this core, or has just left it.
    pub(crate) fn is_leaving(&self, group: GroupId) -> bool {
        self.leaving.as_ref().is_some_and(|leaving| leaving.group == group)
    }

    /// Whether the group's replica is between this core and its new one. Until then, a new child calls the move off.
    pub(crate) fn has_left(&self, group: GroupId) -> bool {
        let is_decided = |leaving: &Leaving| matches!(leaving.stage, LeavingStage::Switching { .. });
        self.leaving.as_deref().is_some_and(|leaving| leaving.group == group && is_decided(leaving))
    }

    /// Whether a move is reading the replica's log.
    #[inline]
    pub(crate) fn is_copying(&self, slot: u32) -> bool {
        self.leaving
            .as_ref()
            .is_some_and(|it| it.slot == slot && matches!(it.stage, LeavingStage::Copying(_)))
    }

    /// The offers to answer at the end of a move, if it has stopped the group's replica.
    pub(crate) fn deferred_offers(
        &mut self,
        group: GroupId,
    ) -> Option<&mut BTreeMap<(usize, GroupId), bool>> {
        let is_stopped = |leaving: &&mut Box<Leaving>| !matches!(leaving.stage, LeavingStage::Waiting { .. });
        let leaving = self.leaving.as_mut().filter(|leaving| leaving.group == group).filter(is_stopped)?;
        Some(&mut leaving.offers)
    }

    /// The state machine was replaced. Returns the read to end.
    pub(crate) fn on_machine_replaced(&mut self) -> Option<ReadId> {
        if let Some(arriving) = &mut self.arriving {
            arriving.load = Load::Lost;
        }
        self.file_events.clear();
        self.file_read.take()
    }
}

/// A core has one job on the store's records at a time, so that they take effect in order.
#[derive(Default)]
pub(crate) enum Job {
    #[default]
    Idle,
    Running,
    /// Only a copy has a result.
    Done(Box<RecordTask>),
}

/// A replica that is asked to leave this core.
pub(crate) struct Leaving {
    pub(crate) group: GroupId,
    pub(crate) slot: u32,
    pub(crate) to: CoreId,
    pub(crate) reply: MoveReply,
    /// The passage, once this move has it.
    pub(crate) id: Option<u64>,
    pub(crate) stage: LeavingStage,
    /// The passage's progress at the last poll.
    pub(crate) progress: u64,
    /// When to give up, unless it gets on before.
    pub(crate) stalls_at: Moment,
    /// The links that have offered the group or a new child since it stopped, each with whether this node counts as a member.
    pub(crate) offers: BTreeMap<(usize, GroupId), bool>,
}

pub(crate) enum LeavingStage {
    /// The replica works as usual, but takes no leadership.
    Waiting {
        next_transfer: Moment,
    },
    /// It has no peers and no timer, and takes no requests.
    Paused,
    Copying(Reading),
    /// It is gone from this core. The record of that has this ticket.
    Switching {
        ticket: Ticket,
        generation: Generation,
    },
}

/// How far the old core has read a replica.
pub(crate) struct Reading {
    pub(crate) outline: Outline,
    pub(crate) chunks: u64,
    pub(crate) asked_chunks: u64,
    pub(crate) sent_chunks: u64,
    pub(crate) next: LogIndex,
}

/// What must not change about a replica while it is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outline {
    pub(crate) generation: Generation,
    pub(crate) vote: (Term, NodeId),
    pub(crate) last: (LogIndex, Option<Term>),
    pub(crate) applied: LogIndex,
}

/// A replica that is being copied to this core. Its slot has no id until it starts, so nothing else finds it.
pub(crate) struct Arriving {
    pub(crate) id: u64,
    pub(crate) group: GroupId,
    pub(crate) slot: u32,
    pub(crate) from: Stay,
    pub(crate) cargo: Arc<Cargo>,
    pub(crate) stage: ArrivingStage,
    /// What a start would find in the log so far.
    pub(crate) found: RecoveredGroup,
    pub(crate) file: Option<SnapshotId>,
    pub(crate) write: Option<WriteId>,
    pub(crate) load: Load,
}

/// Each ticket is that of the record which begins the stage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ArrivingStage {
    /// No file or record may exist before the log explains it.
    Marking(Ticket),
    Filling,
    Sealing(Ticket),
    /// The move is decided, and the mark is being removed.
    Confirming(Ticket),
}

/// The state of a replica that arrives.
pub(crate) enum Load {
    Unbegun,
    /// The machine was replaced, and does not know the slot.
    Lost,
    /// A job copies the store's records.
    InStore,
    /// With the bytes that the machine has yet to take.
    Reading(Opaque, SavedSessions, VecDeque<u8>),
    Done(SavedSessions),
}

/// What is left on this core of a replica that is on another.
pub(crate) struct Leftover {
    pub(crate) group: GroupId,
    pub(crate) generation: Generation,
    /// The state record that says so, until the log has accepted it.
    pub(crate) unwritten: Option<Vec<u8>>,
    /// Nothing is deleted before this is durable.
    pub(crate) ticket: Ticket,
}
