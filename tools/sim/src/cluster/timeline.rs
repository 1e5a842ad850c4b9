//! The event queue. The seed orders events that are due at the same time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use logdrive_shard::Random;

use super::clock::Nanos;

/// A scheduled event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WorldEvent {
    /// Packets may be due at one side of a connection.
    Arrive { connection: u32, generation: u32, to: u8 },
    /// A side learns that its connection ended.
    Down { connection: u32, generation: u32, side: u8 },
    /// A connection is attempted.
    Connect { connection: u32 },
    /// A core polls a mesh lane.
    PollMesh { node: u32, lane: u32 },
    /// A client acts.
    Client { client: u32 },
    /// A node starts.
    Start { node: u32 },
    /// A node learns of a higher cluster feature level.
    Level { node: u32 },
    /// A fault of the list begins.
    BeginFault { fault: u32 },
    /// An active fault ends.
    EndFault { active: u32 },
    /// The next step of a multi-step fault.
    ContinueFault { active: u32 },
    /// The operator requests an operation on a group.
    Operate,
}

/// Events ordered by time, with random tie-breaking.
#[derive(Debug)]
pub(super) struct EventQueue {
    heap: BinaryHeap<Reverse<(Nanos, u32, u64, WorldEvent)>>,
    number: u64,
    random: Random,
}

impl EventQueue {
    pub(super) fn new(random: Random) -> EventQueue {
        EventQueue { heap: BinaryHeap::new(), number: 0, random }
    }

    pub(super) fn put(&mut self, at: Nanos, event: WorldEvent) {
        self.number += 1;
        let chance = self.random.next_u64() as u32;
        self.heap.push(Reverse((at, chance, self.number, event)));
    }

    /// When the next one is due.
    pub(super) fn next(&self) -> Nanos {
        self.heap.peek().map_or(Nanos::MAX, |Reverse(first)| first.0)
    }

    pub(super) fn pop(&mut self) -> Option<WorldEvent> {
        self.heap.pop().map(|Reverse(first)| first.3)
    }

    pub(super) fn len(&self) -> usize {
        self.heap.len()
    }
}
