//! The node's memory for clients: their input, their open transactions, and their replies from before they are built until they are sent.
//!
//! The budget is a tenth of `memory_bytes_max` plus half of what the rest of the node leaves of it. Memory is *held* once it is
//! allocated, and *reserved* for a reply that the engine may be building. Large reservations wait in line. While the budget is used
//! up, a connection gets one small request at a time.
//!
//! A write that builds data also reserves room for that: on the disk if the node keeps its keys there, and for padding below
//! the memory limit, since the budget reaches beyond that. It waits in the same line.
//!
//! Each core leases its part in steps, so that few requests touch memory that cores share.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logdrive_shard::Moment;

/// A request or reply of up to this size never waits for other clients.
pub(crate) const SMALL_BYTES: usize = 16 << 10;

/// A reply is copied from buffer to buffer, so it exists this many times at most.
pub(crate) const REPLY_COPIES: u64 = 2;

/// The smallest budget. It fits the longest string.
const SIZE_MIN: u64 = 32 << 20;
/// The budget of a node without a memory limit.
const UNLIMITED: u64 = 1 << 56;

/// The largest step of a lease.
const STEP_MAX: u64 = 16 << 20;

/// How long a request waits in line before it gets `-BUSY`. Clients that have stopped reading are disconnected well before.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(20);

/// After this long, a request takes what is spare if that is an eighth of the budget and enough for it, so that the line moves on.
const PATIENCE: Duration = Duration::from_secs(1);

/// A core lets another go first once that core's first request has waited this much longer than its own.
const HEAD_START: Duration = Duration::from_millis(100);

/// What the cores share.
#[derive(Debug)]
pub(crate) struct NodeBudget {
    /// The sum of their leases.
    leased: AtomicU64,
    /// The data that writes in flight may add.
    growth_reserved: AtomicU64,
    cores: Vec<CoreShare>,
}

#[derive(Debug)]
#[repr(align(128))]
struct CoreShare {
    /// As of the core's last tick, to within a step.
    held: AtomicU64,
    /// When the first request in its line began to wait.
    waiting_since: AtomicU64,
}

impl NodeBudget {
    pub(crate) fn new(cores: u16) -> NodeBudget {
        let share = |_| CoreShare { held: AtomicU64::new(0), waiting_since: AtomicU64::new(Moment::NEVER.0) };
        NodeBudget {
            leased: AtomicU64::new(0),
            growth_reserved: AtomicU64::new(0),
            cores: (0..cores).map(share).collect(),
        }
    }
}

/// The memory that a reply needs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Need {
    /// It is refused if the budget can never spare this much.
    pub(crate) bytes_min: u64,
    /// It gets this much, or else the largest reservation.
    pub(crate) bytes_wanted: u64,
    /// It waits until the other writes have reserved no more growth than this.
    pub(crate) growth_reserved_max: Option<u64>,
    /// It waits until this fits below the memory limit together with their growth, or until it is alone.
    pub(crate) padding_bytes: u64,
}

/// A connection in the line.
#[derive(Clone, Copy, Debug)]
struct Waiter {
    key: u32,
    need: Need,
    since: Moment,
}

/// How a connection's wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// These bytes are reserved for it.
    Granted(u64),
    /// The reply would not fit even if no other client needed memory.
    TooLarge,
    TimedOut,
}

/// One core's view of the budget.
#[derive(Debug)]
pub(crate) struct Budget {
    node: Arc<NodeBudget>,
    core: usize,
    /// The budget of the whole node.
    size: u64,
    /// What the rest of the node leaves of the memory limit.
    free: u64,
    step: u64,
    held: u64,
    reserved: u64,
    /// Invariant: `held + reserved <= lease <= held + reserved + 2 * step`.
    lease: u64,
    /// The leases of the other cores, as last seen.
    others: u64,
    /// Whether requests waited on another core at the last tick.
    others_wait: bool,
    line: VecDeque<Waiter>,
}

impl Budget {
    pub(crate) fn new(node: Arc<NodeBudget>, core: usize) -> Budget {
        Budget {
            node,
            core,
            size: UNLIMITED,
            free: UNLIMITED,
            step: STEP_MAX,
            held: 0,
            reserved: 0,
            lease: 0,
            others: 0,
            others_wait: false,
            line: VecDeque::new(),
        }
    }

    /// Adopts the process's memory use and its limit, which is 0 if there is none.
    pub(crate) fn resize(&mut self, used_bytes: u64, bytes_max: u64) {
        // This runs at every tick, and a write takes the cache line from all other cores.
        let published = &self.node.cores[self.core].held;
        if published.load(Ordering::Relaxed).abs_diff(self.held) > self.step {
            published.store(self.held, Ordering::Relaxed);
        }
        let all: u64 = self.node.cores.iter().map(|core| core.held.load(Ordering::Relaxed)).sum();
        let held = all - published.load(Ordering::Relaxed) + self.held;
        let free = bytes_max.saturating_sub(used_bytes.saturating_sub(held));
        let size = (bytes_max / 10).max(SIZE_MIN) + free / 2;
        (self.size, self.free) =
            if bytes_max == 0 { (UNLIMITED, UNLIMITED) } else { (size.min(UNLIMITED), free) };
        self.step = (self.per_core() / 64).min(STEP_MAX);
        self.others_wait = self.first_elsewhere() != Moment::NEVER;
        if self.lease.abs_diff(self.held + self.reserved + self.step) > self.step / 2 {
            self.renew_lease();
        } else {
            self.see_others();
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn per_core(&self) -> u64 {
        self.size / self.node.cores.len() as u64
    }

    /// What the clients of all cores hold and have reserved.
    #[inline]
    pub(crate) fn taken(&self) -> u64 {
        self.others + self.held + self.reserved
    }

    /// What reservations may still take. The last quarter is for requests, and for small replies.
    #[inline]
    pub(crate) fn spare(&self) -> u64 {
        (self.size / 4 * 3).saturating_sub(self.taken())
    }

    /// Whether the budget is used up.
    #[inline]
    pub(crate) fn is_short(&self) -> bool {
        self.taken() >= self.size
    }

    /// Whether memory should not be kept for convenience.
    pub(crate) fn is_tight(&self) -> bool {
        self.taken() >= self.size / 2 || self.has_waiters() || self.others_wait
    }

    /// Whether some client of the node is held up for lack of memory.
    pub(crate) fn is_contended(&self) -> bool {
        self.is_short() || self.has_waiters() || self.others_wait
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.line.is_empty()
    }

    /// Replaces a connection's contribution, which was `counted`.
    #[inline]
    pub(crate) fn hold(&mut self, counted: &mut u64, bytes: u64) {
        self.held = self.held - std::mem::replace(counted, bytes) + bytes;
        self.follow_use();
    }

    /// Reserves memory whether or not there is any.
    #[inline]
    pub(crate) fn overdraw(&mut self, bytes: u64) {
        self.reserved += bytes;
        self.follow_use();
    }

    #[inline]
    pub(crate) fn release(&mut self, bytes: u64) {
        self.reserved -= bytes;
        self.follow_use();
    }

    /// The size of the reservation for a reply.
    pub(crate) fn amount(&self, need: Need) -> u64 {
        need.bytes_wanted.min(largest_reservation(self.size)).max(need.bytes_min)
    }

    /// Reserves memory if it is there, and no request waits for it.
    pub(crate) fn try_reserve(&mut self, bytes: u64) -> bool {
        !self.has_waiters() && self.first_elsewhere() == Moment::NEVER && self.reserve_if_spare(bytes)
    }

    pub(crate) fn has_room_for(&self, need: Need) -> bool {
        // A string has spare capacity, and other leaders add data too.
        let in_memory = (need.padding_bytes > 0).then(|| (self.free / 2).saturating_sub(need.padding_bytes));
        need.growth_reserved_max
            .into_iter()
            .chain(in_memory)
            .all(|most| self.node.growth_reserved.load(Ordering::Relaxed) <= most)
    }

    pub(crate) fn reserve_growth(&self, bytes: u64) {
        self.node.growth_reserved.fetch_add(bytes, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn release_growth(&self, bytes: u64) {
        if bytes > 0 {
            self.node.growth_reserved.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Puts a connection in line until [`Budget::next_turn`] returns it.
    pub(crate) fn wait(&mut self, now: Moment, key: u32, need: Need) {
        self.line.push_back(Waiter { key, need, since: now });
        self.publish_line();
    }

    pub(crate) fn stop_waiting(&mut self, key: u32) {
        self.line.retain(|waiter| waiter.key != key);
        self.publish_line();
    }

    /// Takes the first connection from the line, if its wait is over.
    pub(crate) fn next_turn(&mut self, now: Moment) -> Option<(u32, Turn)> {
        let Waiter { key, need, since } = *self.line.front()?;
        let (mut bytes, first) = (self.amount(need), self.first_elsewhere());
        if now >= since.after(PATIENCE) {
            self.see_others();
            bytes = bytes.min(self.spare().max(self.size / 8)).max(need.bytes_min);
        }
        let is_next = first == Moment::NEVER || since <= first.after(HEAD_START);
        let turn = if is_next && self.has_room_for(need) && self.reserve_if_spare(bytes) {
            Turn::Granted(bytes)
        } else if need.bytes_min > largest_reservation(self.size + (self.others + self.reserved) / 2) {
            // Replies that are being built shrink the budget for a moment, hence the sum.
            Turn::TooLarge
        } else if now >= since.after(WAIT_MAX) {
            Turn::TimedOut
        } else {
            return None;
        };
        self.line.pop_front();
        self.publish_line();
        Some((key, turn))
    }

    /// Reserves memory ahead of the line. It leases first and checks afterwards, so that two cores cannot take the same memory.
    pub(crate) fn reserve_if_spare(&mut self, bytes: u64) -> bool {
        self.see_others();
        if bytes > self.spare() {
            return false;
        }
        self.overdraw(bytes);
        let fits = self.taken() <= self.size / 4 * 3;
        if !fits {
            self.release(bytes);
        }
        fits
    }

    #[inline]
    fn follow_use(&mut self) {
        if self.lease.wrapping_sub(self.held + self.reserved) > 2 * self.step {
            self.renew_lease();
        }
    }

    fn renew_lease(&mut self) {
        let lease = self.held + self.reserved + self.step;
        let before = self.node.leased.fetch_add(lease.wrapping_sub(self.lease), Ordering::Relaxed);
        self.others = before - std::mem::replace(&mut self.lease, lease);
    }

    fn see_others(&mut self) {
        self.others = self.node.leased.load(Ordering::Relaxed) - self.lease;
    }

    fn publish_line(&self) {
        let since = self.line.front().map_or(Moment::NEVER, |waiter| waiter.since);
        self.node.cores[self.core].waiting_since.store(since.0, Ordering::Relaxed);
    }

    /// Since when requests wait on other cores.
    fn first_elsewhere(&self) -> Moment {
        let others = self.node.cores.iter().enumerate().filter(|(core, _)| *core != self.core);
        others
            .map(|(_, core)| Moment(core.waiting_since.load(Ordering::Relaxed)))
            .min()
            .unwrap_or(Moment::NEVER)
    }
}

/// It leaves some of the spare memory to idle connections and to the unused parts of leases.
fn largest_reservation(size: u64) -> u64 {
    size / 8 * 5
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn exactly(bytes: u64) -> Need {
        Need { bytes_min: bytes, bytes_wanted: bytes, ..Need::default() }
    }

    /// Two cores of a full node, with a budget of 100 MiB.
    fn cores() -> [Budget; 2] {
        let node = Arc::new(NodeBudget::new(2));
        [0, 1].map(|core| {
            let mut budget = Budget::new(node.clone(), core);
            budget.resize(1_000 * MIB, 1_000 * MIB);
            budget
        })
    }

    #[test]
    fn cores_share_one_budget_and_serve_the_longest_wait_first() {
        let [mut one, mut other] = cores();
        assert!(one.try_reserve(40 * MIB) && !other.try_reserve(40 * MIB));
        other.wait(Moment(0), 7, exactly(60 * MIB));
        let later = Moment(0).after(2 * HEAD_START);
        assert!(!one.try_reserve(MIB));
        one.wait(later, 8, exactly(MIB));
        assert_eq!((one.next_turn(later), other.next_turn(later)), (None, None));
        one.release(40 * MIB);
        assert_eq!(other.next_turn(later), Some((7, Turn::Granted(60 * MIB))));
        assert_eq!(one.next_turn(later), Some((8, Turn::Granted(MIB))));
    }

    #[test]
    fn small_changes_write_nothing_that_cores_share() {
        let [mut budget, _] = cores();
        let shared = |budget: &Budget| {
            [&budget.node.leased, &budget.node.cores[0].held].map(|bytes| bytes.load(Ordering::Relaxed))
        };
        let (before, mut counted) = (shared(&budget), 0);
        for bytes in [SMALL_BYTES as u64, 100, budget.step / 3] {
            budget.hold(&mut counted, bytes);
            budget.resize(1_000 * MIB + bytes, 1_000 * MIB);
            assert_eq!(shared(&budget), before);
        }
        budget.hold(&mut counted, 2 * MIB);
        budget.resize(1_000 * MIB, 1_000 * MIB);
        assert_eq!(shared(&budget)[1], 2 * MIB);
    }

    #[test]
    fn worst_case_request_does_not_block_queue() {
        let [mut budget, _] = cores();
        budget.hold(&mut 0, 40 * MIB);
        budget.wait(Moment(0), 1, Need { bytes_wanted: 64 * MIB, ..Need::default() });
        assert_eq!(budget.next_turn(Moment(0)), None);
        let turn = budget.next_turn(Moment(0).after(PATIENCE));
        assert!(matches!(turn, Some((1, Turn::Granted(bytes))) if bytes > 30 * MIB), "{turn:?}");
    }

    #[test]
    fn every_wait_ends() {
        let [mut budget, _] = cores();
        budget.hold(&mut 0, 70 * MIB);
        budget.wait(Moment(0), 1, exactly(90 * MIB));
        budget.wait(Moment(0), 2, exactly(10 * MIB));
        assert_eq!(budget.next_turn(Moment(0)), Some((1, Turn::TooLarge)));
        assert_eq!(budget.next_turn(Moment(0)), None);
        assert_eq!(budget.next_turn(Moment(0).after(WAIT_MAX)), Some((2, Turn::TimedOut)));
    }
}
