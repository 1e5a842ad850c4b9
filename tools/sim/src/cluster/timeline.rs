//! The world's clock and its queue of events. The seed orders events that are due at the same time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use logdrive_shard::Random;

use crate::clock::Nanos;

/// A scheduled event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WorldEvent {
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
    Level { node: u32, level: u16 },
    /// A fault of the list begins.
    BeginFault { fault: u32 },
    /// An active fault ends.
    EndFault { active: u32 },
    /// The next step of a multi-step fault.
    ContinueFault { active: u32 },
    /// A fault of the list strikes again, because a node has taken a step of a merge.
    RepeatFault { node: u32 },
    /// The operator requests an operation on a group.
    Operate,
    /// Something is due for a program.
    Program { id: u64 },
    /// A leader gets many large writes at once.
    Burst,
    /// A node is asked to move a replica to another core.
    MoveCore,
    /// A fault strikes a node that was asked so.
    StrikeMove { node: u32 },
    /// Nodes run short of memory or disk, or have room again.
    Shortage,
}

/// The time, and the events ordered by time, with random tie-breaking.
#[derive(Debug)]
pub(crate) struct Timeline {
    now: Nanos,
    heap: BinaryHeap<Reverse<(Nanos, u32, u64, WorldEvent)>>,
    number: u64,
    random: Random,
}

impl Timeline {
    pub(crate) fn new(now: Nanos, random: Random) -> Timeline {
        Timeline { now, heap: BinaryHeap::new(), number: 0, random }
    }

    pub(crate) fn now(&self) -> Nanos {
        self.now
    }

    pub(crate) fn set_now(&mut self, now: Nanos) {
        self.now = now;
    }

    pub(crate) fn put(&mut self, at: Nanos, event: WorldEvent) {
        self.number += 1;
        let chance = self.random.next_u64() as u32;
        self.heap.push(Reverse((at, chance, self.number, event)));
    }

    pub(crate) fn put_after(&mut self, delay: Nanos, event: WorldEvent) {
        self.put(self.now + delay, event);
    }

    /// When the next one is due.
    pub(crate) fn next(&self) -> Nanos {
        self.heap.peek().map_or(Nanos::MAX, |Reverse(first)| first.0)
    }

    pub(crate) fn pop(&mut self) -> Option<WorldEvent> {
        self.heap.pop().map(|Reverse(first)| first.3)
    }

    pub(crate) fn len(&self) -> usize {
        self.heap.len()
    }
}
