//! The steady path allocates nothing: propose, flush, append, write, answer, commit, apply.

use logdrive_testkit_base::heap;

use crate::steady::Trio;

#[global_allocator]
static ALLOCATOR: heap::Counting = heap::Counting;

fn allocations_of(work: impl FnOnce()) -> u64 {
    let before = heap::allocations();
    work();
    heap::allocations() - before
}

#[test]
fn one_entry_at_a_time_allocates_nothing() {
    let mut trio = Trio::elected();
    assert!(allocations_of(|| drop(vec![1])) > 0, "the counter counts");
    let during = allocations_of(|| (0..10_000).for_each(|_| trio.commit_one()));
    assert_eq!(trio.applied(), 10_001);
    assert_eq!(during, 0);
}

#[test]
fn window_of_sixteen_allocates_nothing_after_warm_up() {
    let mut trio = Trio::elected();
    trio.commit_pipelined(16);
    let during = allocations_of(|| (0..1_000).for_each(|_| trio.commit_pipelined(16)));
    assert_eq!(trio.applied(), 16_017);
    assert_eq!(during, 0);
}

#[test]
fn reads_allocate_nothing() {
    let mut trio = Trio::elected();
    let during = allocations_of(|| (0..1_000).for_each(|_| trio.read()));
    assert_eq!(during, 0);
}
