//! An idle cluster's memory use stops growing after warm-up.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use logdrive_sim::clock::SECOND;
use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::trace::Trace;
use logdrive_sim::world::World;

thread_local! {
    static LIVE: Cell<i64> = const { Cell::new(0) };
}

/// Counts the bytes that this thread has in use: the simulator has one thread, and other tests run beside it.
struct Counting;

// SAFETY: every call goes to the system's allocator unchanged; counting touches only a thread-local integer that needs no
// allocation and no destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE.set(LIVE.get() + layout.size() as i64);
        // SAFETY: the caller's promises are passed on.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        LIVE.set(LIVE.get() - layout.size() as i64);
        // SAFETY: the caller's promises are passed on.
        unsafe { System.dealloc(memory, layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        LIVE.set(LIVE.get() + size as i64 - layout.size() as i64);
        // SAFETY: the caller's promises are passed on.
        unsafe { System.realloc(memory, layout, size) }
    }
}

#[global_allocator]
static COUNTING: Counting = Counting;

/// Tolerance for buffers that keep their capacity.
const SLACK: i64 = 64 << 10;

#[test]
fn an_idle_cluster_does_not_grow() {
    let before = LIVE.get();
    let kept = std::hint::black_box(vec![1_u8; 1 << 20]);
    assert!(LIVE.get() - before >= 1 << 20, "the counter counts");
    drop(kept);

    let mut plan = Plan { groups: 8, clients: 0, ticks: 1_000_000, ..Plan::new(Profile::Default, 11) };
    plan.only = Some("none".parse().unwrap());
    let groups = plan.groups as usize;
    let mut world = World::new(plan, Trace::new(groups, None));
    world.start().unwrap();
    world.run_for(60 * SECOND).unwrap();
    assert!(world.groups().all(|group| world.leader_of(group).is_some()));
    let warm = LIVE.get();
    for minute in 1..=5 {
        world.run_for(60 * SECOND).unwrap();
        let grown = LIVE.get() - warm;
        assert!(grown < SLACK, "{grown} bytes more after {minute} idle minutes");
    }
}
