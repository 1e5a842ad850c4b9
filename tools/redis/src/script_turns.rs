//! The order in which a node's scripts write to a slot.
//!
//! A script's entry fails if one of its keys has changed since it ran. Without an order, a long script would always lose to short ones
//! and to plain writes. So scripts that write stand in one line for each slot, and only the first runs again and proposes. If it still
//! loses, the slot's plain writes wait too, until it is done.
//!
//! This is only about fairness. The entry's own check keeps a script atomic, also against writes that do not pass this frontend.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use logdrive_shard::Moment;

use crate::blocking::room::Room;

#[derive(Debug)]
struct Place {
    id: u64,
    /// Its core, and its connection's key there.
    address: (usize, u32),
    /// From then on it holds up nobody. Its client may have stopped reading.
    until: Moment,
    holds_writes: bool,
}

/// The lines of one node. A connection has at most one place.
#[derive(Debug, Default)]
pub(crate) struct ScriptTurns {
    lines: Mutex<BTreeMap<u16, VecDeque<Place>>>,
    next_id: AtomicU64,
    /// The places that hold back writes. Without any, a write takes no lock.
    holders: AtomicUsize,
}

/// A place in a line. Dropping it calls the next script.
#[derive(Debug)]
pub(crate) struct ScriptTurn {
    turns: Arc<ScriptTurns>,
    room: Arc<Room>,
    slot: u16,
    id: u64,
}

impl ScriptTurns {
    pub(crate) fn join(
        self: &Arc<Self>,
        room: &Arc<Room>,
        slot: u16,
        address: (usize, u32),
        until: Moment,
    ) -> ScriptTurn {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.lines().entry(slot).or_default().push_back(Place { id, address, until, holds_writes: false });
        ScriptTurn { turns: self.clone(), room: room.clone(), slot, id }
    }

    /// Whether plain writes to a slot must wait.
    #[inline]
    pub(crate) fn holds_writes(&self, now: Moment, slot: u16) -> bool {
        self.holders.load(Ordering::Relaxed) > 0
            && self
                .lines()
                .get(&slot)
                .is_some_and(|line| line.iter().any(|it| it.holds_writes && it.until > now))
    }

    fn lines(&self) -> MutexGuard<'_, BTreeMap<u16, VecDeque<Place>>> {
        // A panic while holding this lock stops the node.
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ScriptTurn {
    pub(crate) fn has_come(&self, now: Moment) -> bool {
        let lines = self.turns.lines();
        lines[&self.slot].iter().take_while(|it| it.id != self.id).all(|it| it.until <= now)
    }

    /// Makes the slot's plain writes wait for this script.
    pub(crate) fn hold_writes(&self) {
        let mut lines = self.turns.lines();
        let mut places = lines.get_mut(&self.slot).into_iter().flatten();
        if let Some(place) = places.find(|it| it.id == self.id).filter(|it| !it.holds_writes) {
            place.holds_writes = true;
            self.turns.holders.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for ScriptTurn {
    fn drop(&mut self) {
        let mut lines = self.turns.lines();
        let Some(line) = lines.get_mut(&self.slot) else { return };
        let place = line.iter().position(|it| it.id == self.id).and_then(|at| line.remove(at));
        if place.is_some_and(|it| it.holds_writes) {
            self.turns.holders.fetch_sub(1, Ordering::Relaxed);
        }
        match line.front() {
            Some(next) => self.room.call(next.address),
            None => drop(lines.remove(&self.slot)),
        }
    }
}
