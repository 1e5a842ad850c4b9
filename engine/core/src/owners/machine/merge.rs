//! The parcel of a merge, and applying it. A running core, recovery and a worker do this in the same way.
//!
//! ```text
//! length of the sessions (8)  length of the state (8)  the session table as in a snapshot  the state as in a snapshot
//! ```
//!
//! In a parcel *in place*, the state's length has its top bit set, and the state is only a name for data that each member has already.

use std::sync::Arc;

use logdrive_shard::{GroupId, Intent, LogIndex, MERGE_BYTES_MAX, Membership, SessionTable};

use super::sessions::Sessions;
use crate::api::{MergeRefusal, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::mutant;
use crate::wire::bytes::{Put, Reader};

const IN_PLACE: u64 = 1 << 63;

/// What a merge needs of a state machine before anything is decided.
pub(crate) enum Errand {
    /// Yields the group's parcel, in place if that is allowed and the machine can.
    Pack { may_stay: bool },
    /// Yields nothing, unless the machine refuses to absorb this parcel. With `may_relink`, `right` may stand in for an earlier
    /// group that the range names as its neighbour.
    Judge { right: GroupId, parcel: Arc<Vec<u8>>, may_relink: bool },
}

pub(crate) type ErrandResult = Result<Vec<u8>, MergeRefusal>;

/// All that a frozen group hands over.
pub(crate) struct Parcel<'a> {
    pub(crate) sessions: SessionTable,
    pub(crate) state: &'a [u8],
    pub(crate) is_in_place: bool,
}

impl Parcel<'_> {
    /// Makes a parcel of encoded sessions and the state that `write` appends, a part per call, until it returns true.
    pub(crate) fn pack<E>(
        sessions: &[u8],
        mut write: impl FnMut(&mut Vec<u8>) -> Result<bool, E>,
    ) -> Result<ErrandResult, E> {
        let mut state = Vec::new();
        while !write(&mut state)? && state.len() as u64 <= MERGE_BYTES_MAX {}
        if state.len() as u64 > MERGE_BYTES_MAX {
            return Ok(Err(MergeRefusal::TooLarge { bytes: state.len() as u64, limit: MERGE_BYTES_MAX }));
        }
        Ok(Ok(Parcel::encode(sessions, &state, false)))
    }

    pub(crate) fn encode(sessions: &[u8], state: &[u8], is_in_place: bool) -> Vec<u8> {
        let mut lengths = Vec::new();
        lengths.put_u64(sessions.len() as u64);
        lengths.put_u64(state.len() as u64 | if is_in_place { IN_PLACE } else { 0 });
        [&lengths, sessions, state].concat()
    }

    /// The checksum of the state's name, if the parcel is in place. The sessions are left out, because a frozen group's consumers advance.
    pub(crate) fn checksum_in_place(bytes: &[u8]) -> Option<u32> {
        let (_, state, is_in_place) = Parcel::parts(bytes)?;
        is_in_place.then(|| crc32c::crc32c(state))
    }

    /// Packs it again, with only the sessions that no other group has had.
    pub(crate) fn without_shared_sessions(mut self) -> Vec<u8> {
        let mut table = Vec::new();
        self.sessions.end_shared_sessions();
        self.sessions.encode(&mut table);
        Parcel::encode(&table, self.state, self.is_in_place)
    }

    fn parts(bytes: &[u8]) -> Option<(&[u8], &[u8], bool)> {
        let mut from = Reader::new(bytes);
        let (sessions, length) = (usize::try_from(from.u64()?).ok()?, from.u64()?);
        let (sessions, state) = bytes[bytes.len() - from.left()..].split_at_checked(sessions)?;
        (state.len() as u64 == length & !IN_PLACE).then_some((sessions, state, length & IN_PLACE != 0))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Parcel<'_>, String> {
        let (sessions, state, is_in_place) = Parcel::parts(bytes)
            .ok_or_else(|| format!("the state to absorb is incomplete after {} bytes", bytes.len()))?;
        let sessions = match sessions {
            [] => SessionTable::default(),
            table => SessionTable::decode(table)
                .map_err(|why| format!("the sessions to absorb are invalid: {why}"))?,
        };
        Ok(Parcel { sessions, state, is_in_place })
    }
}

/// Applies the configuration at `index` to the sessions, and to the parcel that has arrived: it is kept, dropped, or absorbed with
/// `merge`. Returns whether the sessions have changed.
pub(crate) fn settle_parcel<E: From<String>>(
    sessions: &mut Sessions,
    slot: u32,
    (index, intent): (LogIndex, Option<&Intent>),
    merge: impl FnOnce(GroupId, &[u8]) -> Result<(), E>,
) -> Result<bool, E> {
    let has_changed = sessions.follow(slot, intent);
    if matches!(intent, Some(Intent::CommitMerge { .. })) {
        return Ok(has_changed);
    }
    let bytes = sessions.take_parcel(slot);
    if let Some(&Intent::Absorb { right, .. }) = intent {
        let parcel = Parcel::decode(&bytes)?;
        merge(right, parcel.state)?;
        let table = if mutant::MERGE_DROPS_SESSIONS.on() { SessionTable::default() } else { parcel.sessions };
        sessions.absorb(slot, table, right, index);
    }
    Ok(has_changed || !bytes.is_empty())
}

/// [`settle_parcel`] for a machine in memory. An error stops the group.
pub(crate) fn apply_merge(
    machine: &mut ErasedMachine,
    sessions: &mut Sessions,
    slot: u32,
    index: LogIndex,
    membership: &Membership,
) -> Result<(), String> {
    let merge = |right, state: &[u8]| {
        machine.merge(slot, right, state).map_err(|why| format!("it cannot absorb group {right}: {why}"))
    };
    settle_parcel(sessions, slot, (index, membership.intent()), merge).map(drop)
}
