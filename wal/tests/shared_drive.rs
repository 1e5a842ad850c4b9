//! Several logs on one drive, in virtual time.

use std::collections::VecDeque;

use logdrive_wal::{EntryHeader, Options, SharedDrive, StreamId, StreamSlot, Ticket};

use crate::common::Random;
use crate::common::logs::{Log, seeded_log};

const MILLI: u64 = 1_000_000;
/// From an acknowledgement to the client's next entry takes between one and three times this.
const ROUND_TRIP_NANOS: u64 = 300_000;

#[derive(Clone, Copy, Debug)]
enum Drive {
    /// Begins a write each millisecond, and takes a fifth of one for it.
    Throttled,
    /// Begins 100 writes in every 100 ms, as the throttle of a control group does.
    Sliced,
    /// Takes 2 ms for a write, however many there are.
    Slow,
    /// Takes a fifth of a millisecond.
    Fast,
}

impl Drive {
    /// When a write completes that is submitted at `now`. `next` is the first turn that no write has taken.
    fn completes(self, next: &mut u64, now: u64) -> u64 {
        let slice = match self {
            Drive::Throttled => 1,
            Drive::Sliced => 100,
            Drive::Slow => return now + 2 * MILLI,
            Drive::Fast => return now + MILLI / 5,
        };
        let turn = (*next).max(now / MILLI / slice * slice);
        *next = turn + 1;
        now.max(turn / slice * slice * MILLI) + MILLI / 5
    }
}

struct Core {
    wal: Log,
    stream: StreamSlot,
    index: u64,
    /// When each operation in flight completes.
    operations: VecDeque<u64>,
    /// The entries that are not durable, with their times.
    waiting: VecDeque<(Ticket, u64)>,
}

/// Each client sends its next entry to a log at random.
struct Node {
    cores: Vec<Core>,
    drive: Drive,
    next_turn: u64,
    now: u64,
    random: Random,
    /// When each client sends that has no entry in a log.
    sends: VecDeque<u64>,
}

#[derive(Debug, Default)]
struct Figures {
    /// By log.
    entries: Vec<u64>,
    writes: u64,
    wait_nanos: u64,
    /// The turns that have left a batch lingering.
    lingering: u64,
}

impl Figures {
    fn total(&self) -> u64 {
        self.entries.iter().sum()
    }

    fn per_write(&self) -> f64 {
        self.total() as f64 / self.writes as f64
    }

    fn mean_wait_nanos(&self) -> u64 {
        self.wait_nanos / self.total()
    }
}

impl Node {
    /// It has been idle for a few seconds.
    fn new(drive: Drive, logs: u32, shares: bool) -> Node {
        let shared = SharedDrive::new(if shares { logs } else { 1 });
        let core = |seed| {
            let options = Options { segment_bytes: 16 << 20, segments_ahead: 0, ..Options::default() };
            let (mut wal, _) = seeded_log(seed, Options { budget_bytes: 256 << 20, ..options });
            wal.share_drive(shared.clone());
            wal.disk().hold();
            let stream = wal.stream(StreamId(1));
            Core { wal, stream, index: 0, operations: VecDeque::new(), waiting: VecDeque::new() }
        };
        let cores = (0..logs.into()).map(core).collect();
        let mut node = Node { cores, drive, next_turn: 0, now: 0, random: Random(1), sends: VecDeque::new() };
        node.run(5_000);
        node
    }

    /// The figures of half a second, after the clients have had as long.
    fn load(&mut self, clients: usize) -> Figures {
        self.sends.extend(std::iter::repeat_n(self.now, clients));
        self.run(500);
        self.run(500)
    }

    fn run(&mut self, millis: u64) -> Figures {
        let end = self.now + millis * MILLI;
        let mut figures = Figures { entries: vec![0; self.cores.len()], ..Figures::default() };
        while self.now < end {
            while self.sends.pop_front_if(|at| *at <= self.now).is_some() {
                let at = self.random.index(self.cores.len());
                let core = &mut self.cores[at];
                core.index += 1;
                let header = EntryHeader { index: core.index, tag: 0, note: 0 };
                core.waiting.push_back((core.wal.append(core.stream, header, &[7; 16]).unwrap(), self.now));
            }
            (0..self.cores.len()).for_each(|core| self.turn(core, &mut figures));
            let due = |core: &Core| {
                [core.operations.front().copied(), core.wal.linger_due_nanos(), core.wal.mark_due_nanos()]
            };
            let next = self.cores.iter().flat_map(due).flatten().chain(self.sends.front().copied()).min();
            assert!(next.is_none_or(|next| next > self.now), "a deadline has passed, so the core would spin");
            self.now = next.unwrap_or(end).min(end);
        }
        figures
    }

    fn turn(&mut self, at: usize, figures: &mut Figures) {
        let (core, now) = (&mut self.cores[at], self.now);
        while core.operations.pop_front_if(|at| *at <= now).is_some() {
            core.wal.disk().run_at(0);
            figures.writes += 1;
        }
        core.wal.poll(now);
        while let Some((_, since)) = core.waiting.pop_front_if(|(ticket, _)| *ticket <= core.wal.durable()) {
            figures.entries[at] += 1;
            figures.wait_nanos += now - since;
            let next = now + ROUND_TRIP_NANOS * (1 + self.random.below(3));
            self.sends.insert(self.sends.partition_point(|at| *at <= next), next);
        }
        core.wal.submit(now);
        figures.lingering += u64::from(core.wal.linger_due_nanos().is_some());
        while core.operations.len() < core.wal.disk().in_flight() {
            core.operations.push_back(self.drive.completes(&mut self.next_turn, now));
        }
    }

    /// Runs until the first log has a batch that will linger for more than a millisecond, and nothing in flight.
    fn until_lingering(&mut self) {
        let is_reached = |node: &mut Node| {
            node.run(1);
            let core = &node.cores[0];
            core.operations.is_empty() && core.wal.linger_due_nanos() > Some(node.now + MILLI)
        };
        assert!((0..1_000).any(|_| is_reached(self)));
    }
}

#[test]
fn logs_on_throttled_drive_fill_their_batches_and_share_evenly() {
    for drive in [Drive::Throttled, Drive::Sliced] {
        let [one, apart, shared] =
            [(1, true), (8, false), (8, true)].map(|(logs, shares)| Node::new(drive, logs, shares).load(256));
        let all = format!("{drive:?}: {one:?}\n{apart:?}\n{shared:?}");
        assert_eq!(one.lingering, 0, "a log has all of a drive of its own");
        assert!(shared.per_write() > 32.0, "logs that write in step hold 32 at most: {all}");
        assert!(shared.total() >= 3 * apart.total(), "{all}");
        assert!(3 * shared.mean_wait_nanos() <= apart.mean_wait_nanos(), "{all}");
        assert!(shared.writes >= apart.writes / 10 * 8, "the drive stays busy: {all}");
        assert!(shared.entries.iter().all(|entries| *entries >= shared.total() / 10), "{all}");
    }
}

#[test]
fn nothing_lingers_on_drive_that_is_only_slow() {
    assert_eq!(Node::new(Drive::Slow, 8, true).load(256).lingering, 0);
}

#[test]
fn lone_client_never_lingers_behind_other_logs() {
    let mut node = Node::new(Drive::Throttled, 8, true);
    node.load(256);
    node.until_lingering();
    // The crowd leaves this log, and the other logs keep the drive at its limit.
    let mut lone = node.cores.remove(0);
    lone.wal.disk().release();
    let mut now = node.now + 100 * MILLI;
    while lone.wal.durable() < lone.wal.last_ticket() {
        lone.wal.submit(now);
        lone.wal.poll(now);
    }
    lone.wal.disk().hold();
    now += 100 * MILLI;
    for _ in 0..50 {
        // Other replicas answer for the first entry, so the second follows while that is in flight.
        for _ in 0..2 {
            lone.index += 1;
            lone.wal.append(lone.stream, EntryHeader { index: lone.index, tag: 0, note: 0 }, &[7]).unwrap();
            lone.wal.submit(now);
        }
        now += 10 * MILLI;
        lone.wal.disk().run();
        lone.wal.poll(now);
        assert_eq!(lone.wal.durable(), lone.wal.last_ticket());
    }
}

#[test]
fn state_and_close_do_not_wait_for_a_turn() {
    let mut node = Node::new(Drive::Throttled, 8, true);
    node.load(256);
    node.until_lingering();
    let core = &mut node.cores[0];
    core.wal.put_state(core.stream, b"a vote").unwrap();
    core.wal.submit(node.now);
    assert_eq!((core.wal.linger_due_nanos(), core.wal.disk().in_flight()), (None, 1));
    node.until_lingering();
    node.cores.remove(0).wal.close(node.now).unwrap();
}

#[test]
fn lingering_ends_when_the_drive_keeps_up_again() {
    let mut node = Node::new(Drive::Throttled, 8, true);
    assert!(node.load(256).lingering > 0);
    node.drive = Drive::Fast;
    node.run(300);
    assert_eq!(node.run(20).lingering, 0);
}
