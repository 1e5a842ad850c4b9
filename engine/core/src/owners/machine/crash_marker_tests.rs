//! What a start concludes from the calls that earlier runs did not finish.

use logdrive_shard::Random;

use super::*;

struct Node {
    memory: Arc<Vec<AtomicU64>>,
    marker: CrashMarker,
}

impl Node {
    fn new() -> Node {
        let memory = Arc::new((0..CrashMarker::WORDS).map(|_| AtomicU64::new(0)).collect::<Vec<_>>());
        Node { marker: CrashMarker::open(memory.clone(), 1), memory }
    }

    /// Ends the run during these calls, and returns the groups and entries at which the next run stops.
    fn restart(&mut self, calls: &[Option<Entries>], program: u64) -> Vec<(u64, u64)> {
        calls.iter().for_each(|entries| _ = self.marker.begin(*entries, Care::Shared));
        self.marker = CrashMarker::open(self.memory.clone(), program);
        let stopping = self.marker.suspects().iter().filter(|suspect| suspect.is_stopping);
        stopping.map(|suspect| (suspect.entries.group.0, suspect.index)).collect()
    }
}

fn of(group: u64, first: u64, last: u64) -> Option<Entries> {
    Some(Entries { group: GroupId(group), first, last })
}

#[test]
fn three_crashes_isolate_the_fatal_entry() {
    for first_two in [[None, of(7, 10, 20)], [of(7, 10, 20), of(7, 16, 16)]] {
        let mut node = Node::new();
        first_two.into_iter().for_each(|call| assert_eq!(node.restart(&[call], 1), []));
        assert_eq!(node.restart(&[of(7, 15, 15)], 1), [(7, 15)]);
    }
}

#[test]
fn kills_at_different_entries_stop_no_group() {
    let mut node = Node::new();
    for n in 1..2 * SUSPECTS_MAX as u64 / 64 {
        let calls: Vec<_> = (0..64).map(|group| of(group, 10 * n, 10 * n + 9)).chain([None]).collect();
        assert_eq!(node.restart(&calls, 1), []);
    }
    assert_eq!(node.marker.suspects().len(), SUSPECTS_MAX);
}

#[test]
fn groups_stop_only_after_crash_of_same_build() {
    let mut node = Node::new();
    for group in [1, 1, 1, 2, 2] {
        node.restart(&[of(group, 5, 5)], 1);
    }
    // If each death released the other group, two cores would take turns at killing the node.
    assert_eq!(node.restart(&[of(2, 5, 5)], 1), [(1, 5), (2, 5)]);
    assert_eq!(node.restart(&[], 1), []);
    assert_eq!(node.restart(&[of(1, 5, 5)], 1), [(1, 5), (2, 5)]);
    assert_eq!(node.restart(&[of(1, 5, 5)], 2), []);
    node.marker.clear(&node.marker.suspects()[1]);
    assert_eq!(node.restart(&[of(1, 5, 5)], 2), [(1, 5)]);
}

#[test]
fn suspect_entries_are_applied_one_at_a_time() {
    let (node, inside) = (Node::new(), AtomicU64::new(0));
    let work = || {
        assert_eq!(inside.fetch_add(1, SeqCst), 0);
        std::thread::yield_now();
        inside.fetch_sub(1, SeqCst)
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..50).for_each(|_| _ = node.marker.during(of(1, 1, 1), Care::Suspect, work)));
        }
    });
    assert!(!CrashMarker::open(node.memory, 1).has_died());
}

#[test]
fn corrupt_marker_stops_no_group() {
    let (mut node, mut random) = (Node::new(), Random::new(1));
    for first_damaged in [0, 1] {
        node.memory[first_damaged..].iter().for_each(|word| word.store(random.next_u64(), Relaxed));
        assert_eq!(node.restart(&[], 1), []);
        assert!(node.marker.suspects().is_empty());
    }
}
