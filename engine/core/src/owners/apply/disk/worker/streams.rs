//! The jobs for a snapshot that is sent without a file.

use super::failure::Failure;
use super::replica::Replica;
use super::store::DiskStore;
use crate::api::{DiskResult, SnapshotStream};
use crate::snapshot::SnapshotMeta;

/// One job reads this many chunks.
pub(crate) const PULLED_CHUNKS: u64 = 4;

/// Yields the sessions and two streams of the state, unless a merge has taken its data.
pub(crate) struct StreamFreeze {
    pub(crate) id: u64,
    pub(crate) meta: SnapshotMeta,
    pub(crate) states: Option<[SnapshotStream; 2]>,
}

impl StreamFreeze {
    pub(super) fn run(&mut self, store: &DiskStore, replica: &Replica) -> DiskResult<()> {
        let freeze = || store.machine().snapshot(&replica.handle);
        self.states = Some([freeze()?, freeze()?]).filter(|_| !replica.is_hollow(store));
        self.meta.sessions = replica.sessions.live.encoded(0);
        Ok(())
    }
}

/// Takes the next pieces of the file.
pub(crate) struct ChunkPull {
    pub(crate) id: u64,
    /// Comes back unless it has ended.
    pub(crate) file: Option<SnapshotStream>,
    pub(crate) pieces: Result<Vec<Vec<u8>>, Failure>,
}

impl ChunkPull {
    pub(super) fn run(&mut self) -> DiskResult<Vec<Vec<u8>>> {
        let mut file = self.file.take().ok_or("the stream has ended")?;
        let pieces = file.by_ref().take(PULLED_CHUNKS as usize).collect::<DiskResult<Vec<_>>>()?;
        self.file = (pieces.len() as u64 == PULLED_CHUNKS).then_some(file);
        Ok(pieces)
    }
}
