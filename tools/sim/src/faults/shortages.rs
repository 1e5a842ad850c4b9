//! Nodes whose machines report that they are short of memory or disk.

use logdrive::api::Shortage;

use crate::clock::MILLISECOND;
use crate::cluster::timeline::WorldEvent;
use crate::random::{RandomPurpose, chance, stream};
use crate::world::state::World;

/// Draws what each node is short of until the next call. All have room once the faults end.
pub(crate) fn change_shortages(world: &mut World) {
    let (now, end) = (world.now(), world.plan().faults_end());
    let mut random = stream(world.plan().seed, RandomPurpose::Strike, now);
    let shortage = [None, None, Some(Shortage::Memory), Some(Shortage::Disk)][random.below(4) as usize];
    for room in world.cluster.nodes.iter().flat_map(|node| &node.room) {
        room.set(shortage.filter(|_| now < end && chance(&mut random, 2)));
    }
    if now < end {
        world.timeline.put(end.min(now + 1 + random.below(400 * MILLISECOND)), WorldEvent::Shortage);
    }
}
