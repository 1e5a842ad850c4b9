//! Tells the engine how much more data this node can hold.

use logdrive::api::StateRoom;
use logdrive_tools::{disk_space, memory};

use crate::config::{NodeConfig, StoreEngine};

/// Splits and snapshots may exceed the memory limit by this fraction of it, so that a full node can still split and catch up.
const MARGIN_PART: u64 = 16;

pub(super) fn gauge(config: &NodeConfig) -> impl Fn() -> StateRoom + Send + use<> {
    let store = (config.store.engine == StoreEngine::Disk)
        .then(|| (config.store.options.dir.clone(), config.store.reserve_bytes));
    let limit = Some(config.resources.memory_bytes_max).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
    move || match &store {
        Some((dir, reserve)) => {
            let free = if disk_space::is_low() { 0 } else { super::store::room(dir, *reserve) };
            StateRoom::new(free, free)
        }
        None => {
            let used = memory::used_bytes();
            StateRoom::new(
                limit.saturating_sub(used),
                limit.saturating_add(limit / MARGIN_PART).saturating_sub(used),
            )
        }
    }
}
