//! Refusing growth before memory or disk run out: see [`Shortage`].

use std::time::Duration;

use logdrive_shard::{SessionEntry, SessionOp};
use logdrive_wal::Disk;

use crate::api::{Error, Shortage, StateMachine, is_system_group};
use crate::core::state::Core;
use crate::wire::EntryKind;

/// The least time between two checks. Measuring the memory in use may read the counters of all threads.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Finds out what this core is short of, and tells all peers at once when that changes.
    pub(in crate::core) fn watch_shortage(&mut self) {
        if self.parts.now < self.parts.next_shortage_check {
            return;
        }
        self.parts.next_shortage_check = self.parts.now.after(CHECK_INTERVAL);
        let lacks_disk = self.plan_disk();
        let shortage = self.machine.shortage().or(lacks_disk.then_some(Shortage::Disk));
        if std::mem::replace(&mut self.parts.shortage, shortage) != shortage {
            self.pulse_all();
        }
    }

    /// Checks that a group's replicas have room for what an entry may add.
    #[inline]
    pub(super) fn admit_growth(&self, slot: u32, entry: (EntryKind, &[u8])) -> Result<(), Error> {
        match self.parts.shortage.is_some() || self.parts.peers.any_shortage() {
            true => self.admit_growth_when_short(slot, entry),
            false => Ok(()),
        }
    }

    #[cold]
    fn admit_growth_when_short(&self, slot: u32, (kind, payload): (EntryKind, &[u8])) -> Result<(), Error> {
        let command = match (kind, SessionEntry::decode(payload)) {
            (EntryKind::Payload, _) => payload,
            (EntryKind::Session, Ok(SessionEntry { op: SessionOp::Command { command, .. }, .. })) => command,
            _ => return Ok(()),
        };
        // The catalog must stay writable, because moving groups away is one remedy.
        if is_system_group(self.parts.groups.id(slot)) || !self.machine.may_grow(command) {
            return Ok(());
        }
        let (me, members) = ((self.parts.me, self.parts.shortage), self.raft[slot as usize].membership());
        match self.parts.peers.blocking_shortage(me, slot, members) {
            Some((node, shortage)) => Err(Error::NoRoom { node, shortage }),
            None => Ok(()),
        }
    }
}
