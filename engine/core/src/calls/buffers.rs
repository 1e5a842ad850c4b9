//! Giving back the memory that a burst has left in a core's buffers.

use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::scratch::Scratch;
use crate::state::Core;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Frees the buffers that the core keeps for reuse. They grow again to what the load needs.
    #[cold]
    #[doc(hidden)]
    pub fn free_spare_buffers(&mut self) {
        let inner = &mut self.inner;
        inner.scratch = Scratch::default();
        inner.parts.log.free_spare_buffers();
        inner.snapshots.store.disk_mut().free_spare_buffers();
        for at in 0..inner.parts.peers.len() {
            inner.parts.peers[at].shrink_frames();
        }
        if let Some(disk) = &mut inner.backend.disk {
            disk.spare_batches = Default::default();
            disk.reading.free_spare_buffers();
        }
    }
}
