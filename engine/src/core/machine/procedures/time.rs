//! The time of day, for state machines that depend on it (keys that expire).
//!
//! A state machine reads no clock, because its replicas would diverge. The leader writes the time into each entry that has a field for it.
//! Three requirements decide how:
//!
//! - **A leader whose clock is an hour ahead must not expire every lock.** So it uses the latest time that a majority of the voters' clocks have
//!   passed. Cores exchange their clocks in pulses.
//! - **A successor with a slower clock must not revive expired data.** So the state machine keeps the latest time that it has applied. If the
//!   answer to a read depends on a later expiry, the leader first appends a *time entry*, and answers once that is applied. (A local read may
//!   be stale anyway, so it just omits expired data. A follower refers other such reads to the leader.)
//! - **An idle group must not keep expired data.** Once a second, a leader scans for such groups and appends a time entry. Groups in which
//!   nothing expires cost nothing, and neither does a state machine that ignores time.
//!
//! The clock is an input: [`Core::set_clock`]. `clock_steps.rs` handles one that jumps.

use logdrive_shard::{LogIndex, Moment};
use logdrive_wal::Disk;

use crate::api::{Busy, Error, StateMachine};
use crate::core::base::errors::busy;
use crate::core::machine::clocks::LEVEL_WITH_TIME;
use crate::core::state::Core;
use crate::ids::{PortId, Slot};
use crate::wire::EntryKind;

/// The most groups scanned in one turn.
const GROUPS_PER_TURN: usize = 256;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Passes the system clock's reading at `now`, in milliseconds since 1970. Call it before turns. Without it, state machines get no
    /// time, and entries that need one are refused with [`Busy::Clocks`].
    ///
    /// The first reading sets the core's time, which then advances with `now`. A later step is reported in [`Core::health`], and
    /// followed only if the peers confirm it or [`Core::correct_time`] is called.
    pub fn set_clock(&mut self, now: Moment, time: u64) {
        self.clocks.set(now, time);
    }

    /// What time it is for a group; 0 if too few clocks are known.
    pub(super) fn time_of(&self, slot: u32) -> u64 {
        self.clocks.group_time(self.parts.now, self.parts.me, &self.raft[slot as usize])
    }

    /// The time for a read; 0 if the state machine does not need one.
    pub(in crate::core) fn time_to_read(&self, slot: u32) -> u64 {
        let matters = self.machine.reads_time() || self.machine.next_end(None).is_some();
        if matters { self.time_of(slot) } else { 0 }
    }

    /// Writes the time into an entry, and proposes it.
    pub(super) fn propose_with_time(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        (kind, entry): (EntryKind, &mut [u8]),
        place: usize,
    ) {
        // A non-leader refuses the proposal anyway.
        let leads = self.raft.get(slot.0 as usize).is_some_and(|group| group.is_leader());
        match if leads { self.time_to_write(slot.0) } else { Ok(0) } {
            Ok(time) => {
                entry[place..place + 8].copy_from_slice(&time.to_le_bytes());
                self.propose_or_refuse(port, token, slot, (kind, entry));
            }
            Err(error) if self.parts.requests.is_open(port) => self.refuse(port, token, error),
            Err(_) => {}
        }
    }

    fn time_to_write(&self, slot: u32) -> Result<u64, Error> {
        if self.level < LEVEL_WITH_TIME {
            return Err(Error::NeedsLevel { level: LEVEL_WITH_TIME });
        }
        match self.time_of(slot) {
            0 => Err(busy(Busy::Clocks)),
            time => Ok(time),
        }
    }

    /// Appends a time entry, unless one is in flight. Returns the entry's index and time; that of an entry in flight may be slightly
    /// earlier.
    pub(super) fn append_time_entry(&mut self, slot: u32, time: u64) -> Result<(LogIndex, u64), Error> {
        let group = &self.raft[slot as usize];
        if let Some(usable) = self.clocks.usable_time_entry(slot, group, time) {
            return Ok(usable);
        }
        self.append_stamped(slot, self.machine.time_entry().to_vec(), time)
    }

    /// Appends an entry that only concerns the time, and returns its index and time.
    pub(super) fn append_stamped(
        &mut self,
        slot: u32,
        mut entry: Vec<u8>,
        time: u64,
    ) -> Result<(LogIndex, u64), Error> {
        let place = self.machine.time_at(&entry).expect("a time entry has a field for the time");
        entry[place..place + 8].copy_from_slice(&time.to_le_bytes());
        let (index, term) =
            self.append_if(Slot(slot), (EntryKind::Payload, &entry), Core::admit_for_reads)?;
        self.clocks.on_time_entry(slot, index, term, time);
        Ok((index, time))
    }

    /// Makes a dequeued read wait for a time entry, because its answer depends on an expiry that no entry has reached yet.
    #[cold]
    pub(super) fn read_after_time(&mut self, slot: u32, read: u32, time: u64) {
        let waiting = self.parts.requests.take_read(read);
        self.repeat_after_time(slot, (waiting.port, waiting.token), &waiting.request, time, waiting.time > 0);
    }

    pub(in crate::core) fn repeat_after_time(
        &mut self,
        slot: u32,
        from: (PortId, u64),
        request: &[u8],
        time: u64,
        has_waited: bool,
    ) {
        // The read may have got its time before a correction. Appending that would set the group ahead by the offset.
        let time_entries = match time.min(self.time_of(slot)) {
            // Its entry was replaced, and the client must ask the new leader.
            _ if has_waited => Err(self.not_leader(slot)),
            0 => Err(busy(Busy::Clocks)),
            time => self.append_time_entry(slot, time),
        };
        match time_entries {
            Ok(entry) => {
                self.parts.requests.await_time(
                    &mut self.parts.groups,
                    self.parts.now,
                    slot,
                    from,
                    entry,
                    request,
                );
            }
            Err(error) => self.parts.requests.finish(from, request.len(), Err(error), &[]),
        }
    }

    /// When [`Core::scan_expiries_when_due`] next has work.
    pub(in crate::core) fn next_expiry_scan(&self) -> Moment {
        let Some((end, _)) = self.machine.next_end(None) else { return Moment::NEVER };
        self.clocks.next_scan(self.parts.now, end)
    }

    /// Appends a time entry to the groups that are led here and have expired data.
    pub(in crate::core) fn scan_expiries_when_due(&mut self) {
        if self.next_expiry_scan() > self.parts.now {
            return;
        }
        let (now, mut cursor) = self.clocks.begin_scan(self.parts.now);
        for _ in 0..GROUPS_PER_TURN {
            let Some((end, slot)) = self.machine.next_end(cursor).filter(|next| next.0 <= now) else {
                return;
            };
            cursor = Some((end, slot));
            let time = if self.raft[slot as usize].is_leader() { self.time_of(slot) } else { 0 };
            if time >= end && self.level >= LEVEL_WITH_TIME {
                // If there is no room, the next scan retries.
                let _ = self.append_time_entry(slot, time);
            }
        }
        self.clocks.pause_scan(cursor);
    }
}
