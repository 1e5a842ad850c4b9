//! What time it is, for state machines whose state depends on it (keys that end).
//!
//! A state machine reads no clock, since its members would differ. Its time comes with its entries: the leader writes it into each one that
//! has room for it, as it appends it. Which time that is follows from three cases.
//!
//! - **A leader whose clock is an hour ahead must not end every lock.** So it is the latest time that the clocks of a majority of voters have
//!   passed: cores tell each other theirs in pulses.
//! - **A successor that is slower must not bring back what has ended.** So the state machine keeps the latest time that it was brought, and a
//!   leader never answers a read from a later one: if the answer rests on the end of something that no entry has brought yet, the time is
//!   appended first, and the read is answered when that is applied. (Local reads may be old anyway: in them what has ended is only
//!   left out. Other reads of a follower are sent to the leader then.)
//! - **A group in which nothing happens must not keep what has ended.** Once a second a leader looks for such groups and appends the time. A
//!   group in which nothing ends costs nothing, nor does a state machine without time.
//!
//! The clock is an input: [`Core::set_clock`].

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_shard::{LogIndex, Moment, NodeId, Term};
use logdrive_wal::Disk;

use super::requests::busy;
use super::{Core, PortId, Slot};
use crate::api::{Busy, Error, StateMachine};
use crate::wire::EntryKind;

/// From this level of a cluster on entries have room for the time.
pub const LEVEL_WITH_TIME: u16 = 2;

/// How often a leader looks for groups in which something has ended.
const LOOK: Duration = Duration::from_secs(1);

/// Groups that get the time in one turn.
const GROUPS_PER_TURN: usize = 256;

/// A peer that seems to be slower than it was is believed by so much at a time: more likely its pulse was.
const SLOWER_PART: i64 = 16;

/// Bytes that the buffer of an entry keeps.
const ENTRY_BYTES_KEPT: usize = 64 << 10;

/// An entry that this core appended to bring the time.
#[derive(Clone, Copy, Debug)]
struct Brought {
    time: u64,
    term: Term,
    index: LogIndex,
}

/// The clocks of this node and its peers, each as milliseconds since 1970 less those of [`Moment`].
#[derive(Debug, Default)]
pub(super) struct Clocks {
    own: Option<i64>,
    /// What each has passed for certain: a pulse is older than its arrival.
    peers: Vec<(NodeId, i64)>,
    looked_at: Option<Moment>,
    /// Where the look under way goes on.
    behind: Option<(u64, u32)>,
    /// By slot: the last entry that only brought the time.
    brought: BTreeMap<u32, Brought>,
}

fn millis(now: Moment) -> i64 {
    (now.0 / 1_000_000) as i64
}

impl Clocks {
    /// A peer told its time; 0 says nothing.
    pub(super) fn hear(&mut self, now: Moment, node: NodeId, time: u64) {
        if time == 0 {
            return;
        }
        let told = time as i64 - millis(now);
        match self.peers.iter_mut().find(|peer| peer.0 == node) {
            Some((_, known)) if told >= *known => *known = told,
            Some((_, known)) => *known -= (*known - told + SLOWER_PART - 1) / SLOWER_PART,
            None => self.peers.push((node, told)),
        }
    }

    /// What to tell peers; 0 without a clock.
    pub(super) fn told(&self, now: Moment) -> u64 {
        self.own.map_or(0, |own| time_at(own, now))
    }

    /// How far a peer's clock is ahead, less the time that its pulses travel.
    pub(super) fn offset_ms(&self, peer: NodeId) -> Option<i64> {
        Some(self.of(NodeId::NONE, peer)? - self.own?)
    }

    /// What most clocks say: one's own may be hours behind.
    fn usual(&self) -> Option<i64> {
        let mut clocks: Vec<i64> = self.own.into_iter().chain(self.peers.iter().map(|peer| peer.1)).collect();
        clocks.sort_unstable();
        clocks.get(clocks.len() / 2).copied()
    }

    fn of(&self, me: NodeId, node: NodeId) -> Option<i64> {
        if node == me {
            return self.own;
        }
        self.peers.iter().find(|peer| peer.0 == node).map(|peer| peer.1)
    }

    /// The latest that the clocks of a majority have passed, if so many are known.
    fn of_majority(&self, me: NodeId, voters: &[NodeId]) -> Option<i64> {
        let has_majority = |clock: &i64| {
            let passed = voters.iter().filter(|voter| self.of(me, **voter) >= Some(*clock));
            passed.count() > voters.len() / 2
        };
        voters.iter().filter_map(|voter| self.of(me, *voter)).filter(has_majority).max()
    }
}

fn time_at(clock: i64, now: Moment) -> u64 {
    u64::try_from(millis(now).saturating_add(clock)).unwrap_or(0)
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// What the machine's clock says at `now`, in milliseconds since 1970: to be told before turns. Without it state machines get no time, and
    /// entries that need one are refused as [`Busy::Clocks`].
    pub fn set_clock(&mut self, now: Moment, time: u64) {
        self.clocks.own = Some(time as i64 - millis(now));
    }

    /// What time it is for a group; 0 if too few clocks are known.
    pub(super) fn time_of(&self, slot: u32) -> u64 {
        let (me, membership) = (self.io.me, self.groups[slot as usize].membership());
        let mut clock = self.clocks.of_majority(me, membership.voters());
        if membership.is_joint() {
            clock = clock.min(self.clocks.of_majority(me, membership.outgoing()));
        }
        clock.map_or(0, |clock| time_at(clock, self.io.now))
    }

    /// The time for a read; 0 if nothing here ever ends, so that it does not matter.
    pub(super) fn time_to_read(&self, slot: u32) -> u64 {
        let matters = self.machine.reads_time() || self.machine.next_end(None).is_some();
        if matters { self.time_of(slot) } else { 0 }
    }

    /// A proposal whose entry may have room for the time.
    pub(super) fn on_payload(&mut self, port: PortId, token: u64, slot: Slot, payload: &[u8]) {
        let Some(place) = self.machine.time_at(payload) else {
            return self.on_propose(port, token, slot, (EntryKind::Payload, payload));
        };
        let mut entry = std::mem::take(&mut self.scratch.entry);
        entry.clear();
        entry.extend_from_slice(payload);
        self.on_timed(port, token, slot, (EntryKind::Payload, &mut entry), place);
        if entry.capacity() <= ENTRY_BYTES_KEPT {
            self.scratch.entry = entry;
        }
    }

    /// Writes the time into an entry, and proposes it.
    pub(super) fn on_timed(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        (kind, entry): (EntryKind, &mut [u8]),
        place: usize,
    ) {
        // Whoever does not lead refuses it anyway.
        let leads = self.groups.get(slot.0 as usize).is_some_and(|group| group.is_leader());
        match if leads { self.time_to_write(slot.0) } else { Ok(0) } {
            Ok(time) => {
                entry[place..place + 8].copy_from_slice(&time.to_le_bytes());
                self.on_propose(port, token, slot, (kind, entry));
            }
            Err(error) if self.io.ports.is_open(port) => self.refuse(port, token, error),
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

    /// Appends an entry that brings a time to a group, unless one is under way. Returns its index, and the time that it brings: of the one under
    /// way it may be a little earlier.
    fn bring_time(&mut self, slot: u32, time: u64) -> Result<(LogIndex, u64), Error> {
        let group = &self.groups[slot as usize];
        let term = group.term();
        if let Some(last) = self.clocks.brought.get(&slot)
            && (last.term, group.is_leader()) == (term, true)
            && (last.time >= time || last.index > group.commit())
        {
            return Ok((last.index, last.time));
        }
        let mut entry = self.machine.time_entry().to_vec();
        let place = self.machine.time_at(&entry).expect("an entry for the time has room for it");
        entry[place..place + 8].copy_from_slice(&time.to_le_bytes());
        let (index, term) =
            self.append_if(Slot(slot), (EntryKind::Payload, &entry), Core::admit_for_reads)?;
        self.clocks.brought.insert(slot, Brought { time, term, index });
        Ok((index, time))
    }

    /// The answer to a read rests on the end of something that no entry has brought yet: it waits for one. `read` is out of its queue.
    #[cold]
    pub(super) fn read_after_time(&mut self, slot: u32, read: u32, time: u64) {
        let waiting = self.io.reads.get(read);
        let (from, request, has_waited) =
            ((waiting.port, waiting.token), waiting.request.clone(), waiting.time > 0);
        self.io.reads.recycle(read);
        // The entry that it waited for was replaced: whoever leads now knows the time.
        let brought = if has_waited { Err(self.not_leader(slot)) } else { self.bring_time(slot, time) };
        match brought {
            Ok((index, time)) => {
                self.io.reads.push_timed(slot as usize, from, index, &request, (self.io.now, time));
                self.io.watch_reads(slot);
            }
            Err(error) => {
                self.io.requests -= 1;
                self.io.request_bytes -= request.len() as u64;
                self.io.ports.answer(from.0, from.1, Err(error), &[]);
            }
        }
    }

    /// When [`Core::bring_time_when_due`] has something to look for.
    pub(super) fn next_end(&self) -> Moment {
        let Some((end, _)) = self.machine.next_end(None) else { return Moment::NEVER };
        let Some(usual) = self.clocks.usual() else { return Moment::NEVER };
        if self.clocks.behind.is_some() {
            return self.io.now;
        }
        let at = i64::try_from(end).unwrap_or(i64::MAX).saturating_sub(usual).max(0) as u64;
        let next_look = self.clocks.looked_at.map_or(Moment(0), |at| at.after(LOOK));
        Moment(at.saturating_mul(1_000_000)).max(next_look)
    }

    /// Brings the time to groups that are led here and in which something has ended.
    pub(super) fn bring_time_when_due(&mut self) {
        if self.next_end() > self.io.now {
            return;
        }
        self.clocks.looked_at = Some(self.io.now);
        let now = self.clocks.usual().map_or(0, |usual| time_at(usual, self.io.now));
        let mut behind = self.clocks.behind.take();
        for _ in 0..GROUPS_PER_TURN {
            let Some((end, slot)) = self.machine.next_end(behind).filter(|next| next.0 <= now) else {
                return;
            };
            behind = Some((end, slot));
            let time = if self.groups[slot as usize].is_leader() { self.time_of(slot) } else { 0 };
            if time >= end && self.level >= LEVEL_WITH_TIME {
                // Refused for want of room: the next look tries again.
                let _ = self.bring_time(slot, time);
            }
        }
        self.clocks.behind = behind;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn clocks(own: i64, peers: &[i64]) -> Clocks {
        let peers = NODES[1..].iter().copied().zip(peers.iter().copied()).collect();
        Clocks { own: Some(own), peers, ..Clocks::default() }
    }

    #[test]
    fn the_time_is_one_that_a_majority_has_passed() {
        for (own, peers, expected) in [
            (100, &[101, 102][..], Some(101)),
            (3_600_000, &[100, 101], Some(101)),
            (-3_600_000, &[100, 101], Some(100)),
            (3_600_000, &[100], Some(100)),
            (100, &[], None),
        ] {
            assert_eq!(clocks(own, peers).of_majority(NODES[0], &NODES), expected, "{own} {peers:?}");
        }
        assert_eq!(clocks(7, &[]).of_majority(NODES[0], &NODES[..1]), Some(7));
        assert_eq!(Clocks::default().of_majority(NODES[0], &NODES[..1]), None);
    }

    #[test]
    fn a_late_pulse_hardly_changes_what_a_peer_has_passed_and_a_clock_set_back_does() {
        let (mut clocks, at) = (clocks(0, &[]), |ms: u64| Moment(ms * 1_000_000));
        clocks.hear(at(1_000), NODES[1], 5_000);
        clocks.hear(at(1_300), NODES[1], 5_140);
        assert_eq!(clocks.peers, [(NODES[1], 3_990)]);
        clocks.hear(at(1_300), NODES[1], 5_300);
        assert_eq!(clocks.peers, [(NODES[1], 4_000)]);
        for n in 0..300 {
            clocks.hear(at(2_000 + n), NODES[1], 1_000 + n);
        }
        assert_eq!(clocks.peers, [(NODES[1], -1_000)]);
        clocks.hear(at(9_000), NODES[1], 0);
        assert_eq!(clocks.peers, [(NODES[1], -1_000)], "a program that tells no time");
    }
}
