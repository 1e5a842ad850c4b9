//! Tells the engine how much more data this node can hold.

use std::cell::Cell;
use std::sync::Weak;

use logdrive::api::StateRoom;

use super::store::StoreHooks;
use crate::config::{NodeConfig, StoreEngine};
use crate::memory;

/// Splits and snapshots may exceed the memory limit by this fraction of it, so that a full node can still split and catch up.
const MARGIN_PART: u64 = 16;

pub(super) fn gauge(
    config: &NodeConfig,
    store: Option<Weak<dyn StoreHooks>>,
) -> impl Fn() -> StateRoom + Send + use<> {
    let is_on_disk = config.store.engine == StoreEngine::Disk;
    // Without a count from its allocator, a process reads a file to learn its size.
    let used_bytes: fn() -> u64 =
        if config.program.product.is_redis() { memory::used_bytes } else { memory::recent_bytes };
    let limit = Some(config.resources.memory_bytes_max).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
    // A stopping node lets go of its store before it hands over. If it then seemed full, the catalog would move its ranges away.
    let free = Cell::new(u64::MAX);
    move || match &store {
        Some(store) => {
            store.upgrade().inspect(|store| free.set(store.room_bytes()));
            StateRoom::new(free.get(), free.get())
        }
        None if is_on_disk => StateRoom::new(u64::MAX, u64::MAX),
        None => {
            let used = used_bytes();
            StateRoom::new(
                limit.saturating_sub(used),
                limit.saturating_add(limit / MARGIN_PART).saturating_sub(used),
            )
        }
    }
}
