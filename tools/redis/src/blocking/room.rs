//! The clients of a node that wait for keys, in order of arrival.
//!
//! Each key has a line for each way of taking from it. Only the first waiter of a line is woken. It *claims* a part of the line's
//! supply, proposes its take, and steps out of the line. The next one can then claim more without waiting for the commit. If it is on
//! another core, it first waits until the take has reached the group, so that the log has the takes in order of arrival.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::Waker;

use logdrive_shard::GroupId;

use crate::slots::{SLOTS, slot_of};

/// The memory that the waiters of a node may hold.
pub(crate) const WAITING_BYTES_MAX: usize = 64 << 20;

/// A waiter's position in the order of arrival; never 0.
pub(crate) type Ticket = u64;

/// Those who compete for the contents of a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    /// The lowest, at which a search for a key's lines begins.
    List,
    Sorted,
    /// The consumers of a group.
    Group(Arc<[u8]>),
    /// A client and a position among its keys. XREAD removes nothing, so each reader has a line to itself.
    Reader(u64, usize),
}

/// A key and a class.
pub(crate) type LineId = (Arc<[u8]>, Class);

/// How CLIENT UNBLOCK ends a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unblock {
    Timeout,
    Error,
}

/// What a waiter does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait,
    Probe,
    /// Take from its keys at these positions.
    Take(Vec<usize>),
}

/// What a waiter wants.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    /// The most elements of one key.
    pub(crate) count: u32,
    /// From all keys that have some, rather than from the first.
    pub(crate) is_for_all: bool,
    /// It has just probed. Changes since then do not make it probe again while it can take.
    pub(crate) has_just_probed: bool,
}

#[derive(Debug, Default)]
struct Line {
    /// The members, except those whose takes are proposed.
    queue: BTreeSet<Ticket>,
    members: usize,
    /// The members that go on to their next key if this one runs out.
    undecided: BTreeSet<Ticket>,
    /// The proposed takes that may not have reached the group yet, and the core that they come from.
    in_transit: usize,
    core: usize,
    /// The elements that nobody has claimed. Invariant: `Some(0)` only if there are none, or a claim is not settled yet.
    supply: Option<u64>,
    /// How often the key may have changed.
    changes: u64,
    /// The totals of all claims, and of those whose takes have ended.
    claimed: u64,
    settled: u64,
}

/// A waiter's part in one line.
#[derive(Debug)]
struct Place {
    line: LineId,
    claim: u64,
    is_in_transit: bool,
    /// The line's counts when its last probe began.
    changes: u64,
    settled: u64,
}

#[derive(Debug)]
struct Waiter {
    /// Its core, and its connection's key there.
    address: (usize, u32),
    slot: u16,
    places: Vec<Place>,
    bytes: usize,
    is_taking: bool,
    /// Its core has been told, and has not looked at it yet.
    is_woken: bool,
    unblock: Option<Unblock>,
}

/// What a core has to look at.
#[derive(Debug, Default)]
pub(crate) struct News {
    /// The keys of connections.
    pub(crate) woken: VecDeque<u32>,
    /// Groups in which any key may have changed.
    pub(crate) groups: BTreeSet<GroupId>,
}

#[derive(Debug, Default)]
struct Inbox {
    news: News,
    waker: Option<Waker>,
}

#[derive(Debug, Default)]
struct Waiters {
    by_ticket: BTreeMap<Ticket, Waiter>,
    /// By core.
    inboxes: Vec<Inbox>,
}

#[derive(Debug, Default)]
struct State {
    lines: BTreeMap<LineId, Line>,
    waiters: Waiters,
    last_ticket: Ticket,
    bytes: usize,
}

/// The waiters of one node.
#[derive(Debug)]
pub(crate) struct Room {
    /// Unique in the process, which may run several nodes.
    id: u64,
    state: Mutex<State>,
    /// The number of waiters, in all and by slot. Writes to other slots take no lock.
    count: AtomicUsize,
    by_slot: OnceLock<Box<[AtomicU32]>>,
}

/// The rooms that have had a waiter.
static ROOMS: Mutex<BTreeMap<u64, Weak<Room>>> = Mutex::new(BTreeMap::new());

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic while holding this lock stops the node.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Room {
    pub(crate) fn new(cores: u16) -> Room {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let mut state = State::default();
        state.waiters.inboxes.resize_with(cores.into(), Inbox::default);
        Room {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            state: Mutex::new(state),
            count: AtomicUsize::new(0),
            by_slot: OnceLock::new(),
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// The room with this id, once it has had a waiter.
    pub(crate) fn find(id: u64) -> Option<Arc<Room>> {
        lock(&ROOMS).get(&id)?.upgrade()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Whether anybody waits in the slot of this key.
    pub(crate) fn may_await(&self, key: &[u8]) -> bool {
        self.by_slot.get().is_some_and(|counts| counts[usize::from(slot_of(key))].load(Ordering::Acquire) > 0)
    }

    /// Puts a waiter that holds `bytes` at the end of some distinct lines. Returns `None` if the room is full.
    pub(crate) fn join(
        self: &Arc<Room>,
        address: (usize, u32),
        slot: u16,
        lines: impl Iterator<Item = LineId>,
        bytes: usize,
    ) -> Option<Ticket> {
        let by_slot = self.by_slot.get_or_init(|| {
            let mut rooms = lock(&ROOMS);
            rooms.retain(|_, room| room.strong_count() > 0);
            rooms.insert(self.id, Arc::downgrade(self));
            (0..SLOTS).map(|_| AtomicU32::new(0)).collect()
        });
        let state = &mut *lock(&self.state);
        if state.bytes + bytes > WAITING_BYTES_MAX {
            return None;
        }
        state.bytes += bytes;
        state.last_ticket += 1;
        let ticket = state.last_ticket;
        let enter = |id: LineId| {
            let line = state.lines.entry(id.clone()).or_default();
            line.members += 1;
            line.queue.insert(ticket);
            Place { line: id, claim: 0, is_in_transit: false, changes: 0, settled: 0 }
        };
        let places = lines.map(enter).collect();
        let waiter =
            Waiter { address, slot, places, bytes, is_taking: false, is_woken: false, unblock: None };
        state.waiters.by_ticket.insert(ticket, waiter);
        by_slot[usize::from(slot)].fetch_add(1, Ordering::AcqRel);
        self.count.fetch_add(1, Ordering::AcqRel);
        Some(ticket)
    }

    /// Removes a waiter, whatever it is doing.
    pub(crate) fn leave(&self, ticket: Ticket) {
        let state = &mut *lock(&self.state);
        state.each_place(ticket, |_, place, line| {
            line.settle(place);
            line.queue.remove(&ticket);
            line.undecided.remove(&ticket);
            line.members -= 1;
        });
        let Some(waiter) = state.waiters.by_ticket.remove(&ticket) else { return };
        for place in waiter.places {
            if state.lines.get(&place.line).is_some_and(|line| line.members == 0) {
                state.lines.remove(&place.line);
            }
        }
        state.bytes -= waiter.bytes;
        self.by_slot
            .get()
            .inspect(|counts| _ = counts[usize::from(waiter.slot)].fetch_sub(1, Ordering::AcqRel));
        self.count.fetch_sub(1, Ordering::AcqRel);
    }

    /// Call this before looking at a waiter, so that it can be woken again. Returns whether CLIENT UNBLOCK has ended its wait.
    pub(crate) fn attend(&self, ticket: Ticket) -> Option<Unblock> {
        let state = &mut *lock(&self.state);
        let waiter = state.waiters.by_ticket.get_mut(&ticket)?;
        waiter.is_woken = false;
        waiter.unblock
    }

    /// Call this before submitting a probe.
    pub(crate) fn begin_probe(&self, ticket: Ticket) {
        lock(&self.state).each_place(ticket, |_, place, line| {
            (place.changes, place.settled) = (line.changes, line.settled);
        });
    }

    /// Records how many elements a probe has found for each of a waiter's lines.
    pub(crate) fn report(&self, ticket: Ticket, found: &[u64]) {
        lock(&self.state).each_place(ticket, |at, place, line| {
            // The probe may have come before any take that had not ended when it began.
            let left = found[at].saturating_sub(line.claimed - place.settled);
            line.supply = (left > 0 || line.changes == place.changes).then_some(left);
        });
    }

    /// Decides a waiter's next step. After [`Step::Take`], call [`Room::leave`] or [`Room::return_to_line`].
    pub(crate) fn next_step(&self, ticket: Ticket, demand: Demand) -> Step {
        let State { lines, waiters, .. } = &mut *lock(&self.state);
        let Some(waiter) = waiters.by_ticket.get_mut(&ticket).filter(|it| it.unblock.is_none()) else {
            return Step::Wait;
        };
        let (mut chosen, mut is_unsure, core) = (Vec::new(), false, waiter.address.0);
        let last = waiter.places.len() - 1;
        for (at, place) in waiter.places.iter_mut().enumerate() {
            let line = lines.get_mut(&place.line).expect("a line exists while it has members");
            let is_first = line.queue.first() == Some(&ticket) && line.admits(core);
            match line.supply.or((!is_first).then_some(0)) {
                _ if line.is_exhausted() => {}
                // Those ahead may leave something, and this key has priority over the next.
                Some(supply) if supply == 0 || !is_first => {
                    if !demand.is_for_all && at != last {
                        line.undecided.insert(ticket);
                        break;
                    }
                }
                None => is_unsure = true,
                // An earlier key has priority.
                Some(_) if is_unsure && !demand.has_just_probed => break,
                Some(supply) => {
                    place.claim = demand.count.into();
                    line.claimed += place.claim;
                    line.supply = Some(supply.saturating_sub(place.claim));
                    chosen.push(at);
                    if !demand.is_for_all {
                        break;
                    }
                }
            }
        }
        waiter.is_taking = !chosen.is_empty();
        match (waiter.is_taking, is_unsure) {
            (true, _) => Step::Take(chosen),
            (false, true) => Step::Probe,
            (false, false) => Step::Wait,
        }
    }

    /// A waiter has proposed its take, so others on its core can no longer overtake it.
    pub(crate) fn on_proposed(&self, ticket: Ticket, core: usize) {
        lock(&self.state).each_place(ticket, |_, place, line| {
            line.queue.remove(&ticket);
            if place.claim > 0 {
                (place.is_in_transit, line.in_transit, line.core) = (true, line.in_transit + 1, core);
            }
        });
    }

    /// That take has reached its group, so nobody can.
    pub(crate) fn on_arrived(&self, ticket: Ticket) {
        lock(&self.state).each_place(ticket, |_, place, line| line.end_transit(place));
    }

    /// A waiter's take has found nothing. It gets its old position back.
    pub(crate) fn return_to_line(&self, ticket: Ticket) {
        let state = &mut *lock(&self.state);
        state.waiters.by_ticket.entry(ticket).and_modify(|waiter| waiter.is_taking = false);
        state.each_place(ticket, |_, place, line| {
            line.supply = line.supply.filter(|_| place.claim == 0);
            line.settle(place);
            line.queue.insert(ticket);
        });
    }

    /// A waiter's keys may have changed without a signal.
    pub(crate) fn doubt(&self, ticket: Ticket) {
        lock(&self.state).each_place(ticket, |_, _, line| line.on_change());
    }

    /// Ends a wait, unless it has ended or is taking. Returns whether it did.
    pub(crate) fn unblock(&self, ticket: Ticket, how: Unblock) -> bool {
        let waiters = &mut lock(&self.state).waiters;
        match waiters.by_ticket.get_mut(&ticket) {
            Some(waiter) if !waiter.is_taking && waiter.unblock.is_none() => waiter.unblock = Some(how),
            _ => return false,
        }
        waiters.wake(ticket);
        true
    }

    /// Reports that a key may have changed.
    pub(crate) fn signal(&self, key: &[u8]) {
        let first = (Arc::from(key), Class::List);
        let State { lines, waiters, .. } = &mut *lock(&self.state);
        for (_, line) in lines.range_mut(first..).take_while(|(id, _)| *id.0 == *key) {
            let was_empty = line.supply == Some(0);
            line.on_change();
            if was_empty {
                waiters.wake_first(line);
            }
        }
    }

    /// Reports that any key of a group may have changed.
    pub(crate) fn signal_group(&self, group: GroupId) {
        for inbox in &mut lock(&self.state).waiters.inboxes {
            inbox.news.groups.insert(group);
            inbox.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Has a core look at one of its connections.
    pub(crate) fn call(&self, (core, key): (usize, u32)) {
        lock(&self.state).waiters.inboxes[core].call(key);
    }

    /// Whether there is news for a core. If not, the next news wakes `waker`.
    pub(crate) fn has_news(&self, core: usize, waker: &Waker) -> bool {
        let inbox = &mut lock(&self.state).waiters.inboxes[core];
        let has_news = !inbox.news.woken.is_empty() || !inbox.news.groups.is_empty();
        inbox.waker = (!has_news).then(|| waker.clone());
        has_news
    }

    pub(crate) fn take_news(&self, core: usize) -> News {
        std::mem::take(&mut lock(&self.state).waiters.inboxes[core].news)
    }
}

impl State {
    /// Changes each line of a waiter, and wakes whoever has something to do as a result.
    fn each_place(&mut self, ticket: Ticket, mut change: impl FnMut(usize, &mut Place, &mut Line)) {
        let Some(waiter) = self.waiters.by_ticket.get_mut(&ticket) else { return };
        let mut places = std::mem::take(&mut waiter.places);
        for (at, place) in places.iter_mut().enumerate() {
            let line = self.lines.get_mut(&place.line).expect("a line exists while it has members");
            change(at, place, line);
            // The waiter's own core is looking at it.
            if line.queue.first() != Some(&ticket) {
                self.waiters.wake_first(line);
            }
            if line.is_exhausted() {
                let others = std::mem::take(&mut line.undecided).into_iter().filter(|other| *other != ticket);
                others.for_each(|other| self.waiters.wake(other));
            }
        }
        self.waiters.by_ticket.entry(ticket).and_modify(|waiter| waiter.places = places);
    }
}

impl Line {
    /// Whether a take from this core would follow all earlier ones.
    fn admits(&self, core: usize) -> bool {
        self.in_transit == 0 || self.core == core
    }

    /// Whether the key is known to be empty.
    fn is_exhausted(&self) -> bool {
        self.supply == Some(0) && self.claimed == self.settled
    }

    fn end_transit(&mut self, place: &mut Place) {
        self.in_transit -= usize::from(std::mem::take(&mut place.is_in_transit));
    }

    fn on_change(&mut self) {
        self.changes += 1;
        self.supply = self.supply.filter(|supply| *supply > 0);
    }

    /// Ends a claim. A claim is an upper bound, so something may be left.
    fn settle(&mut self, place: &mut Place) {
        self.end_transit(place);
        if place.claim > 0 {
            self.settled += std::mem::take(&mut place.claim);
            self.on_change();
        }
    }
}

impl Inbox {
    fn call(&mut self, key: u32) {
        self.news.woken.push_back(key);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

impl Waiters {
    /// Wakes the first waiter of a line, unless it could do nothing.
    fn wake_first(&mut self, line: &Line) {
        if let Some(first) = line.queue.first().filter(|_| line.supply != Some(0))
            && self.by_ticket.get(first).is_some_and(|waiter| line.admits(waiter.address.0))
        {
            self.wake(*first);
        }
    }

    fn wake(&mut self, ticket: Ticket) {
        if let Some(waiter) = self.by_ticket.get_mut(&ticket)
            && !std::mem::replace(&mut waiter.is_woken, true)
        {
            self.inboxes[waiter.address.0].call(waiter.address.1);
        }
    }
}
