//! An idle cluster's memory use stops growing after warm-up.

use logdrive_sim::clock::SECOND;
use logdrive_sim::plan::{Plan, Profile};
use logdrive_sim::trace::Trace;
use logdrive_sim::world::World;
use logdrive_testkit_base::heap;

#[global_allocator]
static ALLOCATOR: heap::Counting = heap::Counting;

/// Tolerance for buffers that keep their capacity.
const SLACK: i64 = 64 << 10;

#[test]
#[ignore = "long"]
fn an_idle_cluster_does_not_grow() {
    let before = heap::live_bytes();
    let kept = std::hint::black_box(vec![1_u8; 1 << 20]);
    assert!(heap::live_bytes() - before >= 1 << 20, "the counter counts");
    drop(kept);

    let mut plan = Plan { groups: 8, clients: 0, ticks: 1_000_000, ..Plan::new(Profile::Default, 11) };
    plan.only = Some("none".parse().unwrap());
    let groups = plan.groups as usize;
    let mut world = World::new(plan, Trace::new(groups, None));
    world.start().unwrap();
    world.run_for(60 * SECOND).unwrap();
    assert!(world.groups().all(|group| world.leader_of(group).is_some()));
    let warm = heap::live_bytes();
    for minute in 1..=5 {
        world.run_for(60 * SECOND).unwrap();
        let grown = heap::live_bytes() - warm;
        assert!(grown < SLACK, "{grown} bytes more after {minute} idle minutes");
    }
}
