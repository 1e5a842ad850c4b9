//! Snapshot transfer messages.
//!
//! An **offer** carries the file header and asks for the receiver's position, so it is repeated after a
//! reconnect or a period of silence. The **answer** gives the first missing byte. **Parts** of chunks follow.
//! All three carry the snapshot id and the leader's term; messages for another snapshot or from an old term
//! are refused.

use logdrive_shard::{LogIndex, NodeId, Term};

use crate::snapshot::{HEADER_BYTES, SnapshotId};

/// The maximum length of a part.
pub const PART_BYTES_MAX: u32 = 64 << 10;
/// The maximum chunk length, and so the maximum offset in a chunk.
pub(super) const OFFSET_MAX: u32 = 16 << 20;
/// The maximum length of the header in an offer.
pub(super) const OFFER_BYTES_MAX: u32 = HEADER_BYTES as u32;

/// Offers a snapshot, or asks for the receiver's progress. The file header accompanies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The leader's term.
    pub term: Term,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Numbers the offers of a transfer. The answer echoes it, so that stale answers can be recognised. The
    /// top bit means that a follower is sending on the leader's behalf.
    pub attempt: u32,
}

impl SnapshotOffer {
    /// Set in `attempt` if it is sent on the leader's behalf.
    pub const ON_BEHALF: u32 = 1 << 31;

    /// Whether the sender is not the leader.
    pub fn is_on_behalf(&self) -> bool {
        self.attempt & SnapshotOffer::ON_BEHALF != 0
    }
}

/// A leader's request that a follower send a snapshot on its behalf, or the follower's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRelay {
    /// The leader's term.
    pub term: Term,
    /// The node that needs the snapshot.
    pub to: NodeId,
    /// The index that the snapshot must cover.
    pub at_least: LogIndex,
    /// The request or report.
    pub word: RelayWord,
}

/// The kind of a relay message. It is encoded as a snapshot answer with this number as the verdict, the index
/// in `next` and the node in `window`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum RelayWord {
    /// From the leader: send the snapshot.
    Send = 16,
    /// From the follower: the transfer is in progress.
    Going = 17,
    /// From the follower: the receiver has the snapshot.
    Done = 18,
    /// From the follower: it has no suitable snapshot or no free transfer slot, or the transfer failed.
    Failed = 19,
}

impl RelayWord {
    pub(super) fn from_number(number: u32) -> Option<RelayWord> {
        use RelayWord::{Done, Failed, Going, Send};
        [Send, Going, Done, Failed].into_iter().find(|word| *word as u32 == number)
    }
}

/// A part of a chunk. Its bytes come with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPart {
    /// The leader's term.
    pub term: Term,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The chunk.
    pub number: u64,
    /// The offset within the chunk.
    pub offset: u32,
}

/// The receiver's response to an offer or part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum SnapshotVerdict {
    /// Continue from the first missing byte.
    Going = 0,
    /// The snapshot is complete and is being verified or installed.
    Here = 1,
    /// The receiver's log already reaches that far, or the term is over.
    Unneeded = 2,
    /// The receiver is at its limit of concurrent transfers; ask again later.
    Busy = 3,
    /// The receiver has no disk space for the snapshot.
    NoRoom = 4,
    /// The header or the received data is invalid.
    Failed = 5,
    /// The receiver does not know this snapshot; offer it again.
    Unknown = 6,
    /// The snapshot arrived in full, but the state machine could not load it.
    Refused = 7,
}

impl SnapshotVerdict {
    pub(super) fn from_number(number: u32) -> Option<SnapshotVerdict> {
        use SnapshotVerdict::{Busy, Failed, Going, Here, NoRoom, Refused, Unknown, Unneeded};
        let all = [Going, Here, Unneeded, Busy, NoRoom, Failed, Unknown, Refused];
        all.into_iter().find(|v| *v as u32 == number)
    }
}

/// A receiver's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotAnswer {
    /// The term that the offer or the part named.
    pub term: Term,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The attempt number of the last offer received.
    pub attempt: u32,
    /// What to do.
    pub verdict: SnapshotVerdict,
    /// The first missing or incomplete chunk.
    pub next: u64,
    /// How many bytes of that chunk have arrived.
    pub offset: u32,
    /// How many more bytes the receiver can accept.
    pub window: u32,
}
