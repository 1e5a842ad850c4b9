//! The time of day, for state machines that depend on it (keys that expire).
//!
//! A state machine reads no clock, because its replicas would diverge. The leader writes the time into each entry that has a field for it.
//! Three requirements decide how:
//!
//! - **A leader whose clock is an hour ahead must not expire every lock.** So it uses the latest time that a majority of the voters' clocks have
//!   passed. Cores exchange their clocks in pulses.
//! - **A successor with a slower clock must not revive expired data.** So the state machine keeps the latest time that it has applied. If the
//!   answer to a read depends on a later expiry, the leader first appends a *time entry*, and answers once that is applied. (A local read may
//!   be stale anyway, so it just omits expired data. A follower refers other such reads to the leader.) The read then sees later writes too, so
//!   the reads behind it wait with it.
//! - **An idle group must not keep expired data.** Once a second, a leader scans for such groups and appends a time entry. Groups in which
//!   nothing expires cost nothing, and neither does a state machine that ignores time.
//!
//! The clock is an input: `Core::set_clock`. `clock_steps.rs` handles one that jumps.

use logdrive_api::{write_own_time, write_time};
use logdrive_shard::{Group, LogIndex, Moment, NodeId};

use super::append::{admit_for_reads, append_if};
use super::handler::ProposalHandler;
use crate::api::{Busy, Error, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::busy;
use crate::consensus::refusals::{not_leader, refuse};
use crate::ids::{PortId, Slot};
use crate::owners::machine::clocks::{Clocks, LEVEL_WITH_TIME};
use crate::panics::contained;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::wire::EntryKind;

/// The most groups scanned in one turn.
const GROUPS_PER_TURN: usize = 256;

impl ProposalHandler<'_> {
    /// Where a client's payload takes the time, if anywhere. An error is the machine's panic.
    #[inline]
    pub(super) fn time_place(&self, payload: &[u8]) -> Option<Result<usize, String>> {
        contained(|| self.machine.time_at(payload)).transpose()
    }

    /// Stamps the payload that begins at `start` in an entry, writes the time at its `place` in that payload, and proposes the entry.
    pub(super) fn propose_with_time(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        (kind, entry): (EntryKind, &mut Vec<u8>),
        (start, place): (usize, Result<usize, String>),
    ) {
        // A non-leader refuses the proposal anyway.
        let leads = self.rafts.get(slot.0 as usize).is_some_and(|group| group.serves());
        let time = if leads { self.time_to_write(slot.0) } else { Ok(0) };
        // The place may depend on the stamp.
        let place = place.and_then(|place| match contained(|| self.backend.stamp(&mut entry[start..]))? {
            true => self.time_place(&entry[start..]).unwrap_or(Ok(place)),
            false => Ok(place),
        });
        match place.map_err(|_| Error::QueryFailed).and_then(|place| Ok((place, time?))) {
            Ok((place, time)) => {
                write_time(entry, start + place, time);
                self.propose_or_refuse(port, token, slot, (kind, entry));
            }
            Err(error) => refuse(&mut self.parts.requests, &mut self.parts.counters, port, token, error),
        }
    }

    #[inline]
    fn time_to_write(&self, slot: u32) -> Result<u64, Error> {
        if self.parts.level < LEVEL_WITH_TIME {
            return Err(Error::NeedsLevel { level: LEVEL_WITH_TIME });
        }
        match time_of(self.rafts, &self.parts.clocks, self.parts.me, self.parts.now, slot) {
            0 => Err(busy(Busy::Clocks)),
            time => Ok(time),
        }
    }

    /// Appends a time entry to the groups that are led here and have expired data.
    pub(crate) fn scan_expiries_when_due(&mut self) {
        if next_expiry_scan(self.parts, self.machine) > self.parts.now {
            return;
        }
        let (now, mut cursor) = self.parts.clocks.begin_scan(self.parts.now);
        for _ in 0..GROUPS_PER_TURN {
            let Some((end, slot)) = self.machine.next_end(cursor).filter(|next| next.0 <= now) else {
                return;
            };
            cursor = Some((end, slot));
            let time = if self.rafts[slot as usize].is_leader() && self.parts.groups.paused != Some(slot) {
                time_of(self.rafts, &self.parts.clocks, self.parts.me, self.parts.now, slot)
            } else {
                0
            };
            if time >= end && self.parts.level >= LEVEL_WITH_TIME {
                // If there is no room, the next scan retries.
                let _ = append_time_entry(self.parts, self.rafts, self.machine, slot, time);
            }
        }
        self.parts.clocks.pause_scan(cursor);
    }
}

/// What time it is for a group; 0 if too few clocks are known.
#[inline]
pub(super) fn time_of(rafts: &[Group], clocks: &Clocks, me: NodeId, now: Moment, slot: u32) -> u64 {
    clocks.group_time(now, me, &rafts[slot as usize])
}

/// The time for a read; 0 if the state machine does not need one.
#[inline]
pub(crate) fn time_to_read(
    rafts: &[Group],
    clocks: &Clocks,
    machine: &ErasedMachine,
    me: NodeId,
    now: Moment,
    slot: u32,
) -> u64 {
    let matters = machine.reads_time() || machine.next_end(None).is_some();
    if matters { time_of(rafts, clocks, me, now, slot) } else { 0 }
}

/// Appends a time entry, unless one is in flight. Returns the entry's index and time; that of an entry in flight may be slightly
/// earlier.
pub(super) fn append_time_entry(
    parts: &mut Parts,
    rafts: &mut Rafts,
    machine: &ErasedMachine,
    slot: u32,
    time: u64,
) -> Result<(LogIndex, u64), Error> {
    let group = &rafts[slot as usize];
    if let Some(usable) = parts.clocks.usable_time_entry(slot, group, time) {
        return Ok(usable);
    }
    append_stamped(parts, rafts, machine, slot, machine.time_entry().to_vec(), time)
}

/// Appends an entry that only concerns the time, and returns its index and time.
pub(super) fn append_stamped(
    parts: &mut Parts,
    rafts: &mut Rafts,
    machine: &ErasedMachine,
    slot: u32,
    mut entry: Vec<u8>,
    time: u64,
) -> Result<(LogIndex, u64), Error> {
    let place = machine.time_at(&entry).expect("a time entry has a field for the time");
    write_own_time(&mut entry, place, time);
    let (index, term) =
        append_if(parts, rafts, machine, Slot(slot), (EntryKind::Payload, &entry), admit_for_reads)?;
    parts.clocks.on_time_entry(slot, index, term, time);
    Ok((index, time))
}

/// Makes a dequeued read wait for a time entry, because its answer depends on an expiry that no entry has reached yet.
#[cold]
pub(crate) fn read_after_time(
    parts: &mut Parts,
    rafts: &mut Rafts,
    machine: &ErasedMachine,
    slot: u32,
    read: u32,
) {
    let read = parts.requests.take_read(read);
    let (from, request) = ((read.port, read.token), &read.request[..]);
    match time_entry_for_reads(parts, rafts, machine, slot, read.time > 0) {
        Ok(entry) => {
            parts.requests.await_time(
                &mut parts.groups,
                parts.now,
                slot,
                entry,
                [(from, request, read.stamps.arrived)].into_iter(),
            );
        }
        Err(error) => parts.requests.finish(from, request.len(), Err(error), &[]),
    }
}

/// The index and time at which to repeat a read. They suit every read that has arrived so far, and no earlier read has seen later ones.
/// A group's reads wait for one such entry at a time.
#[cold]
pub(crate) fn time_entry_for_reads(
    parts: &mut Parts,
    rafts: &mut Rafts,
    machine: &ErasedMachine,
    slot: u32,
    has_waited: bool,
) -> Result<(LogIndex, u64), Error> {
    if has_waited {
        // Its entry was replaced, and the client must ask the new leader.
        return Err(not_leader(parts, rafts, slot));
    }
    // The read may have got its own time before a correction. Appending that would set the group ahead by the offset.
    let now = time_of(rafts, &parts.clocks, parts.me, parts.now, slot);
    let group = &rafts[slot as usize];
    match parts.clocks.usable_time_entry(slot, group, now) {
        _ if now == 0 => Err(busy(Busy::Clocks)),
        Some((index, time)) if time >= now => Ok((index.max(group.commit()), time)),
        _ => append_stamped(parts, rafts, machine, slot, machine.time_entry().to_vec(), now),
    }
}

/// When [`scan_expiries_when_due`] next has work.
pub(crate) fn next_expiry_scan(parts: &Parts, machine: &ErasedMachine) -> Moment {
    let Some((end, _)) = machine.next_end(None) else { return Moment::NEVER };
    parts.clocks.next_scan(parts.now, end)
}
