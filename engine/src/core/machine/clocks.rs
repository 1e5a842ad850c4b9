//! The clocks of this node and its peers, and the time that a majority of them has passed.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_shard::{Group, LogIndex, Membership, Moment, NodeId, Term};

/// The cluster level from which entries can carry the time.
pub const LEVEL_WITH_TIME: u16 = 2;
/// How often a leader scans for groups with expired data.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// When a peer's clock seems to have fallen back, the estimate moves by the difference divided by this: more likely the pulse was
/// delayed.
const SLOWDOWN_DIVISOR: i64 = 16;

/// An entry that this core appended only to advance the time.
#[derive(Clone, Copy, Debug)]
struct TimeEntry {
    time: u64,
    term: Term,
    index: LogIndex,
}

/// The clocks of this node and its peers. Each is the offset, in milliseconds, from [`Moment`] to the time since 1970.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    own: Option<i64>,
    /// A lower bound for each peer, because a pulse takes time to arrive.
    peers: Vec<(NodeId, i64)>,
    scanned_at: Option<Moment>,
    /// Where the current scan continues.
    scan_cursor: Option<(u64, u32)>,
    /// By slot: the last time entry.
    time_entries: BTreeMap<u32, TimeEntry>,
}

impl Clocks {
    /// Takes the time that a peer reported; 0 means none.
    pub(crate) fn on_peer_time(&mut self, now: Moment, node: NodeId, time: u64) {
        if time == 0 {
            return;
        }
        let reported = time as i64 - millis(now);
        match self.peers.iter_mut().find(|peer| peer.0 == node) {
            Some((_, known)) if reported >= *known => *known = reported,
            Some((_, known)) => *known -= (*known - reported + SLOWDOWN_DIVISOR - 1) / SLOWDOWN_DIVISOR,
            None => self.peers.push((node, reported)),
        }
    }

    /// The time to report to peers; 0 without a clock.
    pub(crate) fn reported(&self, now: Moment) -> u64 {
        self.own.map_or(0, |own| time_at(own, now))
    }

    /// How far a peer's clock is ahead, less the time that its pulses travel.
    pub(crate) fn offset_ms(&self, peer: NodeId) -> Option<i64> {
        Some(self.of(NodeId::NONE, peer)? - self.own?)
    }

    /// The median of all clocks. This node's own may be hours behind.
    fn median(&self) -> Option<i64> {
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

    /// The latest time that a majority of the voters' clocks have passed, if enough of them are known.
    fn of_majority(&self, me: NodeId, voters: &[NodeId]) -> Option<i64> {
        let has_majority = |clock: &i64| {
            let passed = voters.iter().filter(|voter| self.of(me, **voter) >= Some(*clock));
            passed.count() > voters.len() / 2
        };
        voters.iter().filter_map(|voter| self.of(me, *voter)).filter(has_majority).max()
    }

    /// Sets this node's clock to `time`, in milliseconds since 1970.
    #[inline]
    pub(crate) fn set(&mut self, now: Moment, time: u64) {
        self.own = Some(time as i64 - millis(now));
    }

    /// The time for a group; 0 if too few of its members' clocks are known.
    pub(crate) fn group_time(&self, now: Moment, me: NodeId, group: &Group) -> u64 {
        let of_members = || self.of_members(me, group.membership());
        // Every request asks, and the configuration is three cache misses away.
        let clock = match group.other_voters() {
            Some([]) => self.own,
            Some(&[a, b]) => {
                let (own, a, b) = (self.own, self.of(me, a), self.of(me, b));
                own.max(a).min(b).max(own.min(a))
            }
            _ => of_members(),
        };
        debug_assert_eq!(clock, of_members());
        clock.map_or(0, |clock| time_at(clock, now))
    }

    fn of_members(&self, me: NodeId, membership: &Membership) -> Option<i64> {
        let clock = self.of_majority(me, membership.voters());
        if membership.is_joint() { clock.min(self.of_majority(me, membership.outgoing())) } else { clock }
    }

    /// The index and time of this leader's last time entry, if it has reached `time` or is still uncommitted.
    pub(crate) fn usable_time_entry(&self, slot: u32, group: &Group, time: u64) -> Option<(LogIndex, u64)> {
        let last =
            self.time_entries.get(&slot).filter(|last| last.term == group.term() && group.is_leader())?;
        (last.time >= time || last.index > group.commit()).then_some((last.index, last.time))
    }

    pub(crate) fn release_slot(&mut self, slot: u32) {
        self.time_entries.remove(&slot);
    }

    pub(crate) fn on_time_entry(&mut self, slot: u32, index: LogIndex, term: Term, time: u64) {
        self.time_entries.insert(slot, TimeEntry { time, term, index });
    }

    /// When to scan for expired data, given the earliest expiry time in the state machine.
    pub(crate) fn next_scan(&self, now: Moment, expiry: u64) -> Moment {
        let Some(median) = self.median() else { return Moment::NEVER };
        if self.scan_cursor.is_some() {
            return now;
        }
        let at = i64::try_from(expiry).unwrap_or(i64::MAX).saturating_sub(median).max(0) as u64;
        let earliest = self.scanned_at.map_or(Moment(0), |at| at.after(SCAN_INTERVAL));
        Moment(at.saturating_mul(1_000_000)).max(earliest)
    }

    /// Returns the time to scan up to, and the position of a paused scan.
    pub(crate) fn begin_scan(&mut self, now: Moment) -> (u64, Option<(u64, u32)>) {
        self.scanned_at = Some(now);
        (self.median().map_or(0, |median| time_at(median, now)), self.scan_cursor.take())
    }

    /// Continues the scan after `cursor` in the next turn.
    pub(crate) fn pause_scan(&mut self, cursor: Option<(u64, u32)>) {
        self.scan_cursor = cursor;
    }
}

fn millis(now: Moment) -> i64 {
    (now.0 / 1_000_000) as i64
}

fn time_at(clock: i64, now: Moment) -> u64 {
    u64::try_from(millis(now).saturating_add(clock)).unwrap_or(0)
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
        clocks.on_peer_time(at(1_000), NODES[1], 5_000);
        clocks.on_peer_time(at(1_300), NODES[1], 5_140);
        assert_eq!(clocks.peers, [(NODES[1], 3_990)]);
        clocks.on_peer_time(at(1_300), NODES[1], 5_300);
        assert_eq!(clocks.peers, [(NODES[1], 4_000)]);
        for n in 0..300 {
            clocks.on_peer_time(at(2_000 + n), NODES[1], 1_000 + n);
        }
        assert_eq!(clocks.peers, [(NODES[1], -1_000)]);
        clocks.on_peer_time(at(9_000), NODES[1], 0);
        assert_eq!(clocks.peers, [(NODES[1], -1_000)], "a program that tells no time");
    }
}
