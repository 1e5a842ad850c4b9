//! The parcel of a merge, and applying it. A running core, recovery and a worker do this in the same way.
//!
//! ```text
//! length of the sessions (8)  length of the state (8)  the session table as in a snapshot  the state as in a snapshot
//! ```

use std::sync::Arc;

use logdrive_shard::{GroupId, Intent, LogIndex, MERGE_BYTES_MAX, Membership, SessionTable};

use super::sessions::Sessions;
use crate::api::{MergeRefusal, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::mutant;
use crate::wire::bytes::{Put, Reader};

/// What a merge needs of a state machine before anything is decided.
pub(crate) enum Errand {
    /// Yields the group's parcel.
    Pack,
    /// Yields nothing, unless the machine refuses to absorb this parcel.
    Judge { right: GroupId, parcel: Arc<Vec<u8>> },
}

pub(crate) type ErrandResult = Result<Vec<u8>, MergeRefusal>;

/// All that a frozen group hands over.
pub(crate) struct Parcel<'a> {
    pub(crate) sessions: SessionTable,
    pub(crate) state: &'a [u8],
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
        let mut lengths = Vec::new();
        lengths.put_u64(sessions.len() as u64);
        lengths.put_u64(state.len() as u64);
        Ok(Ok([&lengths, sessions, &state].concat()))
    }

    /// Packs it again, with only the sessions that no other group has had.
    pub(crate) fn without_shared_sessions(mut self) -> ErrandResult {
        let mut table = Vec::new();
        self.sessions.end_shared_sessions();
        self.sessions.encode(&mut table);
        Parcel::pack(&table, |state| {
            state.extend_from_slice(self.state);
            Ok(true)
        })?
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Parcel<'_>, String> {
        let parts = |mut from: Reader<'_>| {
            let (sessions, state) = (usize::try_from(from.u64()?).ok()?, usize::try_from(from.u64()?).ok()?);
            let rest = &bytes[bytes.len() - from.left()..];
            rest.split_at_checked(sessions).filter(|parts| parts.1.len() == state)
        };
        let (sessions, state) = parts(Reader::new(bytes))
            .ok_or_else(|| format!("the state to absorb is incomplete after {} bytes", bytes.len()))?;
        let sessions = match sessions {
            [] => SessionTable::default(),
            table => SessionTable::decode(table)
                .map_err(|why| format!("the sessions to absorb are invalid: {why}"))?,
        };
        Ok(Parcel { sessions, state })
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
