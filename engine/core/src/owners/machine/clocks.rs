//! The clocks of this node and its peers, and the time that a majority of them has passed.
//!
//! A core's [own clock](OwnClock) is set from the system clock when it starts. After that, it jumps only
//!
//! - once, to the time of peers that were running before: [`Clocks::settle`];
//! - to the system clock, if other monotonic clocks or the groups' logs confirm that: [`Clocks::follow_system`];
//! - to the system clock, if its step has lasted and no correction is possible;
//! - to the system clock, in a correction. Each starts a new *generation*, and readings of earlier ones no longer count.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_shard::{Group, LogIndex, Membership, Moment, NodeId, Term};

use super::own_clock::{Offset, OwnClock, agree, offset_of, time_at};
use crate::wire::ClockState;

/// The feature level from which entries can carry the time.
pub const LEVEL_WITH_TIME: u16 = 2;
/// How often a leader scans for groups with expired data.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// When a peer's clock seems to have fallen back, the estimate moves by the difference divided by this: more likely the pulse was
/// delayed.
const SLOWDOWN_DIVISOR: i64 = 16;
/// How long a starting core waits for the remaining peers, once it has heard the first.
const SETTLE_WAIT: Duration = Duration::from_secs(1);
/// How long it stamps no entries if it can neither settle nor hear all nodes.
const UNSETTLED_MAX: Duration = Duration::from_secs(10);
/// Where the time cannot be corrected, a step of the system clock is followed once it has lasted this long.
const STEP_PATIENCE: Duration = Duration::from_secs(60);

/// An entry that this core appended only to advance the time.
#[derive(Clone, Copy, Debug)]
struct TimeEntry {
    time: u64,
    term: Term,
    index: LogIndex,
}

/// What is known of a peer's clock.
#[derive(Clone, Copy, Debug)]
struct PeerClock {
    node: NodeId,
    /// A lower bound, because a pulse takes time to arrive.
    kept: Offset,
    /// `None` from an older build, which reports its system clock.
    state: Option<ClockState>,
}

impl PeerClock {
    fn is_settled(&self) -> bool {
        self.state.is_some_and(|state| !state.is_starting)
    }
}

/// The clocks of this node and its peers.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    own: Option<OwnClock>,
    peers: Vec<PeerClock>,
    generation: u32,
    /// The own clock has agreed with a majority, or was taken from a peer whose clock has.
    is_settled: bool,
    first_heard_at: Option<Moment>,
    /// Until then, the own clock may be one that peers are about to overrule.
    doubtful_until: Moment,
    /// When the system clock's present step counts as lasting.
    step_lasts_at: Option<Moment>,
    /// The size of the cluster, if the program has told it.
    pub(crate) node_count: Option<usize>,
    /// The system clock's distance when the operator was last told of it; 0 while they agree.
    noted_distance: i64,
    /// A reading has arrived that may call for a jump.
    needs_review: bool,
    /// When to look for groups that are ahead.
    pub(crate) next_group_check: Option<Moment>,
    /// Until then, such groups are corrected.
    pub(crate) corrects_until: Moment,
    scanned_at: Option<Moment>,
    /// Where the current scan continues.
    scan_cursor: Option<(u64, u32)>,
    /// By slot: the last time entry.
    time_entries: BTreeMap<u32, TimeEntry>,
}

impl Clocks {
    /// Takes a reading of the system clock, in milliseconds since 1970.
    #[inline]
    pub(crate) fn set(&mut self, now: Moment, time: u64) {
        if let Some(own) = &mut self.own {
            own.read(now, time);
            self.needs_review |= !agree(own.system_ahead(), self.noted_distance)
                || self.step_lasts_at.is_some_and(|at| now >= at);
        } else {
            (self.own, self.needs_review) = (Some(OwnClock::new(now, time)), true);
            self.doubtful_until = now.after(UNSETTLED_MAX);
        }
    }

    /// Takes the time that a peer reported.
    pub(crate) fn on_peer_time(&mut self, now: Moment, node: NodeId, time: u64, state: Option<ClockState>) {
        let reported = PeerClock { node, kept: offset_of(now, time), state };
        // A peer that starts with another time is about to take ours.
        let will_adopt = self.is_settled
            && state.is_some_and(|state| state.is_starting)
            && self.kept().is_some_and(|own| !agree(own, reported.kept));
        if will_adopt || state.unwrap_or_default().generation != self.generation {
            return;
        }
        self.first_heard_at.get_or_insert(now);
        self.needs_review |= !self.is_settled || self.noted_distance != 0;
        let Some(known) = self.peers.iter_mut().find(|peer| peer.node == node) else {
            return self.peers.push(reported);
        };
        let may_have_jumped = known.is_settled() != reported.is_settled();
        let delay = if may_have_jumped { 0 } else { (known.kept - reported.kept).max(0) };
        let kept = reported.kept + delay - (delay + SLOWDOWN_DIVISOR - 1) / SLOWDOWN_DIVISOR;
        *known = PeerClock { kept, ..reported };
    }

    /// The time to report to peers, 0 without a clock, and the state that goes with it.
    pub(crate) fn reported(&self, now: Moment) -> (u64, ClockState) {
        let state = ClockState {
            generation: self.generation,
            is_starting: !self.is_settled && self.own.is_some(),
            system_ahead_ms: self.system_distance(),
        };
        (self.kept().map_or(0, |own| time_at(own, now)), state)
    }

    /// How far a peer's system clock is ahead of this node's, less the time that its pulses travel.
    pub(crate) fn offset_ms(&self, node: NodeId) -> Option<i64> {
        let peer = self.peers.iter().find(|peer| peer.node == node)?;
        let distance = peer.state.unwrap_or_default().system_ahead_ms;
        Some((peer.kept - self.kept()? - self.system_distance()).saturating_add(distance))
    }

    /// How far the system clock is ahead of the own one; 0 if they agree.
    pub(crate) fn system_distance(&self) -> i64 {
        self.own.filter(|own| !agree(own.kept, own.system)).map_or(0, |own| own.system_ahead())
    }

    /// The cluster's time and the system clock's; 0 without a clock.
    pub(crate) fn times(&self, now: Moment) -> (u64, u64) {
        let cluster = if self.is_settled { self.kept() } else { self.median() };
        let time = |clock: Option<Offset>| clock.map_or(0, |clock| time_at(clock, now));
        (time(cluster), time(self.own.map(|own| own.system)))
    }

    /// The time at which the own clock last jumped.
    pub(crate) fn set_at(&self) -> u64 {
        self.own.map_or(0, |own| own.set_at)
    }

    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }

    /// Starts afresh from the system clock.
    pub(crate) fn begin_generation(&mut self, now: Moment, generation: u32) {
        self.follow_system(now);
        self.peers.clear();
        (self.generation, self.is_settled, self.first_heard_at) = (generation, false, None);
        self.needs_review = true;
    }

    /// Whether a reading calls for a review. Asking resets that.
    #[inline]
    pub(crate) fn take_review(&mut self) -> bool {
        std::mem::take(&mut self.needs_review)
    }

    /// Lets a starting core choose its time. Returns whether it has just done so.
    ///
    /// It takes the time of peers that have settled, because their monotonic clocks have run through any step that its own system
    /// clock has made. If there are none, it settles once a majority agrees with it.
    pub(crate) fn settle(&mut self, now: Moment, node_count: usize) -> bool {
        let has_waited = self.first_heard_at.is_some_and(|at| now >= at.after(SETTLE_WAIT));
        let may_settle = !self.is_settled && (has_waited || self.peers.len() + 1 >= node_count);
        let Some(own) = self.own.as_mut().filter(|_| may_settle) else { return false };
        let settled = || self.peers.iter().filter(|peer| peer.is_settled()).map(|peer| peer.kept);
        let agreeing = self.peers.iter().filter(|peer| agree(peer.kept, own.kept)).count();
        let running = median(settled().collect());
        if let Some(running) = running.filter(|_| !settled().any(|peer| agree(peer, own.kept))) {
            own.set(now, running);
        }
        self.is_settled = running.is_some() || agreeing + 1 > node_count / 2;
        if self.is_settled || self.peers.len() + 1 >= node_count {
            self.doubtful_until = Moment(0);
        }
        self.is_settled
    }

    /// Whether a majority keeps the time of this node's system clock, and not its own. Its monotonic clock must have stopped or jumped.
    pub(crate) fn peers_confirm_system(&self, node_count: usize) -> bool {
        let Some(own) = self.own.filter(|own| !agree(own.kept, own.system)) else { return false };
        // A peer that is starting only repeats its system clock, which says nothing against a clock that has settled.
        let is_weaker =
            |peer: &PeerClock| self.is_settled && peer.state.is_some_and(|state| state.is_starting);
        let confirms = |peer: &&PeerClock| {
            !is_weaker(peer) && agree(peer.kept, own.system) && !agree(peer.kept, own.kept)
        };
        self.peers.iter().filter(confirms).count() >= (node_count / 2).max(1)
    }

    pub(crate) fn follow_system(&mut self, now: Moment) {
        if let Some(own) = &mut self.own {
            own.set(now, own.system);
        }
    }

    /// The system clock's distance, 0 if it agrees, whenever that has changed.
    pub(crate) fn take_new_distance(&mut self, now: Moment) -> Option<i64> {
        let distance = self.system_distance();
        let is_new = (distance == 0) != (self.noted_distance == 0) || !agree(distance, self.noted_distance);
        if is_new {
            (self.noted_distance, self.step_lasts_at) =
                (distance, (distance != 0).then(|| now.after(STEP_PATIENCE)));
        }
        is_new.then_some(distance)
    }

    /// Whether the system clock's step has lasted. Only the first call says so.
    pub(crate) fn take_lasting_step(&mut self, now: Moment) -> bool {
        self.step_lasts_at.take_if(|at| now >= *at).is_some()
    }

    /// The number of nodes that have reported a time, this one included.
    pub(crate) fn known_count(&self) -> usize {
        self.peers.len() + 1
    }

    fn kept(&self) -> Option<Offset> {
        self.own.as_ref().map(|own| own.kept)
    }

    /// The median of all clocks. This node's own may be hours behind.
    fn median(&self) -> Option<Offset> {
        median(self.kept().into_iter().chain(self.peers.iter().map(|peer| peer.kept)).collect())
    }

    fn of(&self, me: NodeId, node: NodeId) -> Option<Offset> {
        if node == me {
            return self.kept();
        }
        self.peers.iter().find(|peer| peer.node == node).map(|peer| peer.kept)
    }

    /// The latest time that a majority of the voters' clocks have passed, if enough of them are known.
    fn of_majority(&self, me: NodeId, voters: &[NodeId]) -> Option<i64> {
        let has_majority = |clock: &i64| {
            let passed = voters.iter().filter(|voter| self.of(me, **voter) >= Some(*clock));
            passed.count() > voters.len() / 2
        };
        voters.iter().filter_map(|voter| self.of(me, *voter)).filter(has_majority).max()
    }

    /// The time for a group; 0 if too few of its members' clocks are known, or the own one is still in doubt.
    pub(crate) fn group_time(&self, now: Moment, me: NodeId, group: &Group) -> u64 {
        let of_members = || self.of_members(me, group.membership());
        // Every request asks, and the configuration is three cache misses away.
        let clock = match group.other_voters() {
            Some([]) => self.kept(),
            Some(&[a, b]) => {
                let (own, a, b) = (self.kept(), self.of(me, a), self.of(me, b));
                own.max(a).min(b).max(own.min(a))
            }
            _ => of_members(),
        };
        debug_assert_eq!(clock, of_members());
        clock.filter(|_| now >= self.doubtful_until).map_or(0, |clock| time_at(clock, now))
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

fn median(mut clocks: Vec<Offset>) -> Option<Offset> {
    clocks.sort_unstable();
    clocks.get(clocks.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn clocks(own: i64, peers: &[i64]) -> Clocks {
        let peers = NODES[1..].iter().zip(peers).map(|(&node, &kept)| PeerClock { node, kept, state: None });
        let mut clock = OwnClock::new(Moment(0), 0);
        clock.set(Moment(0), own);
        Clocks { own: Some(clock), peers: peers.collect(), ..Clocks::default() }
    }

    #[test]
    fn majority_time_is_passed_by_a_quorum_of_clocks() {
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
    fn peer_clock_estimate_resists_late_pulse_but_follows_step_back() {
        let (mut clocks, at) = (clocks(0, &[]), |ms: u64| Moment(ms * 1_000_000));
        clocks.on_peer_time(at(1_000), NODES[1], 5_000, None);
        clocks.on_peer_time(at(1_300), NODES[1], 5_140, None);
        assert_eq!(clocks.of(NODES[0], NODES[1]), Some(3_990));
        clocks.on_peer_time(at(1_300), NODES[1], 5_300, None);
        assert_eq!(clocks.of(NODES[0], NODES[1]), Some(4_000));
        for n in 0..300 {
            clocks.on_peer_time(at(2_000 + n), NODES[1], 1_000 + n, None);
        }
        assert_eq!(clocks.of(NODES[0], NODES[1]), Some(-1_000));
    }
}
