//! What the simulator puts around the commands of every machine, and how it counts them.
//!
//! A payload is the attempt number (8 bytes, little-endian), then padding or a command of the inner machine.
//! A reply is the group's counter after the command (8 bytes), then the inner machine's reply.

use std::cell::RefCell;
use std::rc::Rc;

use logdrive::api::{ApplyEntry, Replies};
use logdrive_shard::{GroupId, LogIndex};

use super::effects::Join;

/// Size of the counter and digest at the start of a snapshot.
pub(crate) const HEADER: usize = 16;

/// An entry that a node applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The group.
    pub group: GroupId,
    /// Its slot on the core.
    pub slot: u32,
    /// Number of commands that this replica had applied before.
    pub place: u64,
    /// The entry's index.
    pub index: LogIndex,
    /// The attempt that proposed it; `None` if the payload is too short to name one.
    pub attempt: Option<u64>,
    /// Checksum of the payload.
    pub crc: u32,
}

/// Extends a group's digest with a command's checksum.
pub fn next_digest(digest: u64, crc: u32) -> u64 {
    digest.rotate_left(7) ^ u64::from(crc)
}

/// Applied entries not yet passed to the checks.
pub type AppliedLog = Rc<RefCell<Vec<Applied>>>;

/// The number of a group's commands, and a digest of them.
#[derive(Clone, Copy, Default)]
pub(crate) struct CommandCounter {
    pub(crate) count: u64,
    pub(crate) digest: u64,
}

impl CommandCounter {
    pub(crate) fn count_up(&mut self, entry: &ApplyEntry<'_>) -> Applied {
        let ApplyEntry { group, slot, index, payload } = *entry;
        let attempt = payload.first_chunk().copied().map(u64::from_le_bytes);
        let (place, crc) = (self.count, crc32c::crc32c(payload));
        (self.count, self.digest) = (place + 1, next_digest(self.digest, crc));
        Applied { group, slot, place, index, attempt, crc }
    }

    /// Takes in the counter of an absorbed group.
    pub(crate) fn join(&mut self, (left, right): (GroupId, GroupId), other: CommandCounter) -> Join {
        let join =
            Join { left, right, place: self.count, taken: (other.count, other.digest), is_in_place: false };
        self.count = join.places().end;
        self.digest = join.places().map(|_| join.crc()).fold(self.digest, next_digest);
        join
    }

    pub(crate) fn to_bytes(self) -> [u8; HEADER] {
        (u128::from(self.count) | u128::from(self.digest) << 64).to_le_bytes()
    }

    pub(crate) fn from_bytes(bytes: [u8; HEADER]) -> CommandCounter {
        let state = u128::from_le_bytes(bytes);
        CommandCounter { count: state as u64, digest: (state >> 64) as u64 }
    }
}

/// Takes the place of the attempt number in an entry that advances or corrects the time, which no client proposes.
pub(super) const FROM_ENGINE: [u8; 8] = [0xff; 8];

pub(crate) fn is_from_engine(payload: &[u8]) -> bool {
    payload.starts_with(&FROM_ENGINE)
}

/// What follows the attempt number.
pub(super) fn inner_part(bytes: &[u8]) -> Option<&[u8]> {
    bytes.get(8..)
}

/// A command that the inner machine never sees. The simulator writes it to a user's group whose keys it does not know.
pub(crate) const PROBE: &[u8] = b"\xf5logdrive-sim: probe";

/// The inner machine's part of a payload, if it has one.
pub(super) fn inner_command(payload: &[u8]) -> Option<&[u8]> {
    inner_part(payload).filter(|command| *command != PROBE)
}

/// Passes the commands that are no probes to `apply`, and returns a reply for each command. `outer` has their terms.
pub(super) fn apply_inner<T>(
    commands: &[ApplyEntry<'_>],
    outer: &Replies,
    apply: impl FnOnce(&[ApplyEntry<'_>], &mut Replies) -> T,
) -> (Option<T>, Replies) {
    let (mut passed, mut inner, mut all) = (Vec::new(), Replies::default(), Replies::default());
    for (n, command) in commands.iter().enumerate().filter(|(_, command)| command.payload != PROBE) {
        inner.set_term(passed.len(), outer.term_at(outer.len() + n));
        passed.push(*command);
    }
    let result = (!passed.is_empty()).then(|| apply(&passed, &mut inner));
    let mut replies = (0..inner.len()).map(|n| (inner.get(n), inner.has_effect(n)));
    let reply_to = |command: &ApplyEntry<'_>| {
        if command.payload == PROBE { Some((&[][..], true)) } else { replies.next() }
    };
    for (reply, has_effect) in commands.iter().map_while(reply_to) {
        all.push(reply);
        if !has_effect {
            all.mark_without_effect();
        }
    }
    (result, all)
}

/// The entries as the inner machine gets them.
pub(super) fn inner_entries<'a>(entries: &[ApplyEntry<'a>]) -> Vec<ApplyEntry<'a>> {
    entries
        .iter()
        .map(|entry| ApplyEntry { payload: inner_part(entry.payload).unwrap_or_default(), ..*entry })
        .collect()
}
