//! Where two cores of a node meet while a replica moves from one to the other. `activities/rehome` has the steps.
//!
//! A node moves one replica at a time, which bounds the memory and the disk work of all moves.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use logdrive_shard::{GroupId, HardState, LogIndex, Moment, SnapshotMeta};
use logdrive_wal::EntryHeader;

use super::replica::LocalReplica;
use crate::api::GroupCounters;
use crate::ids::CoreId;
use crate::wire::groups::GroupOrigin;

/// Why a replica did not move to another core. It goes on where it is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CoreMoveError {
    /// The node has no such core.
    #[error("there is no core {}: this node has {cores}, counted from 0", core.0)]
    NoSuchCore {
        /// The core that was asked for.
        core: CoreId,
        /// The node's number of cores.
        cores: u16,
    },
    /// The node has no replica of the group.
    #[error("this node has no replica of the group: ask a node that has one")]
    NoReplica,
    /// The group is a configured one, or the catalog.
    #[error(
        "the group is configured or belongs to the system, so its core is fixed: split it, and move the child"
    )]
    Fixed,
    /// The cluster's feature level is too low.
    #[error("moving a replica between cores needs feature level {level}: upgrade the cluster first")]
    NeedsLevel {
        /// The lowest level that will do.
        level: u16,
    },
    /// Something stood in the way for too long, or came up during the move.
    #[error("the replica stays on its core because {why}: try again later")]
    Blocked {
        /// What it was.
        why: &'static str,
    },
    /// The copy could not be made.
    #[error("the replica stays on its core because it could not be copied: {why}")]
    Failed {
        /// The cause.
        why: String,
    },
    /// The engine has stopped. The next start finds the replica on one of the two cores.
    #[error("the engine has stopped")]
    Stopped,
}

/// How far a move has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// Only the old core is at work.
    Preparing,
    Copying,
    /// The copy is durable, and its state is loaded.
    Copied,
    /// The old core has dropped the replica, and is recording that. From here on the move cannot fail.
    Switching,
    /// That record is durable.
    Switched,
    /// The replica runs on the new core.
    Started,
}

/// All that the new core must know of a replica, apart from its pieces.
#[derive(Debug)]
pub(crate) struct Cargo {
    pub(crate) origin: GroupOrigin,
    pub(crate) replica: LocalReplica,
    pub(crate) state: HardState,
    /// Its life on the old core.
    pub(crate) life: u16,
    /// Where its state stands in the log.
    pub(crate) base: SnapshotMeta,
    /// The header of its snapshot file. A machine on disk needs none.
    pub(crate) file: Option<Vec<u8>>,
    /// The entries after the first index, up to the second, are copied.
    pub(crate) entries: (LogIndex, LogIndex),
    pub(crate) log_bytes: u64,
    /// How long the old core's lease promises last.
    pub(crate) promise: Duration,
    pub(crate) counters: Option<GroupCounters>,
}

/// Data on its way to the new core.
#[derive(Debug)]
pub(crate) enum Piece {
    /// A chunk of the snapshot file, with its number.
    Chunk(u64, Vec<u8>),
    Entries(Vec<(EntryHeader, Vec<u8>)>),
}

/// The move that a node has in progress. Only the old core begins and ends it.
#[derive(Debug)]
pub(crate) struct Passage {
    pub(crate) id: u64,
    pub(crate) group: GroupId,
    pub(crate) from: CoreId,
    pub(crate) to: CoreId,
    pub(crate) step: Step,
    pub(crate) cargo: Option<Arc<Cargo>>,
    /// The old core reads on only while fewer than [`Passage::PIECES_MAX`] wait.
    pub(crate) pieces: VecDeque<Piece>,
    /// The replica's life on the new core, once that has begun its copy.
    pub(crate) new_life: u16,
    /// Either core increases it whenever it gets on.
    pub(crate) progress: u64,
    pub(crate) failure: Option<CoreMoveError>,
}

impl Passage {
    pub(crate) const PIECES_MAX: usize = 4;

    /// Calls the move off, unless it is decided.
    pub(crate) fn fail(&mut self, error: CoreMoveError) {
        if self.step < Step::Switching {
            self.failure.get_or_insert(error);
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Crossing {
    pub(crate) passage: Option<Passage>,
    last_id: u64,
    /// Until then a backup or a recovery is at work, which asks the cores one by one.
    calm_until: Moment,
}

const MAINTAINED: &str = "a backup, a recovery or the removal of a node is in progress";

impl Crossing {
    /// Begins a move and returns its id, or says what it has to wait for.
    pub(crate) fn begin(
        &mut self,
        now: Moment,
        group: GroupId,
        (from, to): (CoreId, CoreId),
    ) -> Result<u64, &'static str> {
        if self.passage.is_some() {
            return Err("another replica of this node is moving");
        } else if now < self.calm_until {
            return Err(MAINTAINED);
        }
        self.last_id += 1;
        self.passage = Some(Passage {
            id: self.last_id,
            group,
            from,
            to,
            step: Step::Preparing,
            cargo: None,
            pieces: VecDeque::new(),
            new_life: 0,
            progress: 0,
            failure: None,
        });
        Ok(self.last_id)
    }

    /// The move with this id, unless it has ended.
    pub(crate) fn get(&mut self, id: u64) -> Option<&mut Passage> {
        self.passage.as_mut().filter(|passage| passage.id == id)
    }

    /// Keeps all replicas where they are `until` then. Returns false while one is between two cores.
    pub(crate) fn hold_still(&mut self, until: Moment) -> bool {
        self.calm_until = self.calm_until.max(until);
        self.passage.as_mut().is_none_or(|passage| {
            passage.fail(CoreMoveError::Blocked { why: MAINTAINED });
            !matches!(passage.step, Step::Switching | Step::Switched)
        })
    }
}

/// Shared by the cores of a node.
#[derive(Debug, Default)]
pub(crate) struct SharedCrossing(Mutex<Crossing>);

impl SharedCrossing {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Crossing> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
