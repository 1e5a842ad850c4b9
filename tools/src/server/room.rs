//! Tells the engine how much more data this node can hold.

use std::sync::Arc;

use logdrive::api::StateRoom;
use logdrive_redis::memory;
use logdrive_store::KvStore;

use crate::config::NodeConfig;

/// Splits and snapshots may exceed the memory limit by this fraction of it, so that a full node can still split and catch up.
const MARGIN_PART: u64 = 16;

pub(super) fn gauge(
    config: &NodeConfig,
    store: Option<&Arc<KvStore>>,
) -> impl Fn() -> StateRoom + Send + use<> {
    let store = store.map(Arc::downgrade);
    let limit = Some(config.resources.memory_bytes_max).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
    move || match &store {
        Some(store) => {
            let free = store.upgrade().map_or(0, |store| store.room_bytes());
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
