//! How much of the file system snapshots may take.
//!
//! They normally leave `space_reserve_bytes` free for the log. But only snapshots can free a disk that the data has filled. While space
//! is **tight**, each group keeps just its newest file, so a new file may borrow as much of the reserve as the old one gives back.
//! A snapshot in a bundle gives nothing back until the bundle is rewritten, so that happens at once while space is tight.

use logdrive_shard::GroupId;
use logdrive_wal::Disk;

use super::error::BeginError;
use super::reception::ReceiveReserve;
use super::store::SnapshotStore;
use crate::api::snapshot_files::SnapshotFileSettings;

/// A file that shrinks a state on disk leaves the free space divided by the first, and at least the reserve divided by the second.
const FREEING_DIVISOR: u64 = 2;
const FREEING_RESERVE_DIVISOR: u64 = 4;
/// Whatever the reserves, such a file may take the free space divided by this. So deleting enough always helps.
const SMALL_DIVISOR: u64 = 16;

impl<D: Disk> SnapshotStore<D> {
    /// Takes the rate, the compression, the retention and the number of writes from `new`. A file that is begun keeps its compression,
    /// and older files go with their group's next snapshot.
    #[doc(hidden)]
    pub fn retune(&mut self, new: &SnapshotFileSettings) {
        let own = &mut self.settings;
        (own.compression, own.snapshots_kept) = (new.compression, new.snapshots_kept);
        own.snapshot_bytes_per_s = new.snapshot_bytes_per_s;
        // Writes that began under a higher limit must not make others fail.
        own.writes_max = own.writes_max.max(new.writes_max);
        self.pace.set_rate(own.snapshot_bytes_per_s, own.chunk_bytes);
        self.moved = true;
    }

    /// The free space, counting files as free while they are being written or removed.
    #[doc(hidden)]
    pub fn available_bytes(&mut self) -> u64 {
        let writing: u64 = self.outputs.values().map(|output| output.written_bytes).sum();
        let is_rewriting = self.space.is_tight && self.bundles.retry_at.is_none();
        let dead = if is_rewriting { self.bundles.dead_bytes() } else { 0 };
        self.io.disk.free_bytes().saturating_add(writing + dead + self.space.removing_bytes)
    }

    #[doc(hidden)]
    pub fn reserve_bytes(&self) -> u64 {
        self.settings.space_reserve_bytes
    }

    #[doc(hidden)]
    pub fn is_tight(&self) -> bool {
        self.space.is_tight
    }

    /// Returns whether space has just become tight, in which case older snapshots are being removed.
    #[doc(hidden)]
    pub fn set_tight(&mut self, is_tight: bool, is_log_full: bool) -> bool {
        self.space.is_log_full = is_log_full;
        let has_begun = !std::mem::replace(&mut self.space.is_tight, is_tight) && is_tight;
        if has_begun {
            self.retain_each();
        }
        if is_tight {
            self.bundles.request_sweep();
        }
        has_begun
    }

    /// What must stay free once a group's new file has reached `bytes`.
    pub(super) fn reserve_after(&self, (group, life): (GroupId, u32), bytes: u64) -> u64 {
        let reserve = self.settings.space_reserve_bytes;
        if !self.space.is_tight {
            return reserve;
        }
        let newest = self.newest(group, life).ok().flatten();
        let replaced = newest.map_or(0, |header| header.file_bytes());
        let bundle =
            newest.and_then(|header| self.bundles.files.get(&self.files.get(&header.key())?.place?.bundle));
        // Room for the rewrite is kept only while waiting may provide it. Otherwise a group could never cut its log or shrink.
        let is_freeing = self.bundles.rewriting.is_some() || self.space.removing_bytes > 0;
        let may_wait = is_freeing || (bytes > replaced && !self.space.is_log_full);
        let rewritten = bundle
            .filter(|bundle| may_wait && bundle.live_bytes > replaced)
            .map_or(0, |bundle| bundle.rewritten_bytes() - replaced);
        // The other half stays for the snapshots that follow deletes.
        let reserve = if self.space.is_log_full { reserve / 2 } else { reserve };
        rewritten.max(if bytes <= replaced { 0 } else { reserve.saturating_sub(replaced) })
    }

    /// What must stay free beside a received file that is about to begin.
    pub(super) fn reserve_to_receive(&mut self, frees_space: bool, deleting_bytes: u64) -> ReceiveReserve {
        let (free, reserve) = (self.io.disk.free_bytes(), self.settings.space_reserve_bytes);
        let lowered = (free / FREEING_DIVISOR).clamp(reserve / FREEING_RESERVE_DIVISOR, reserve);
        let most = free - free / SMALL_DIVISOR;
        ReceiveReserve {
            lowered: frees_space.then_some(lowered.min(most)),
            for_store: deleting_bytes.min(most),
        }
    }

    /// What must stay free once a received file has reached `bytes`.
    pub(super) fn reserve_after_receiving(
        &self,
        group: (GroupId, u32),
        bytes: u64,
        reserve: ReceiveReserve,
    ) -> u64 {
        reserve.lowered.unwrap_or_else(|| self.reserve_after(group, bytes)).max(reserve.for_store)
    }

    /// Checks that `needed` bytes leave `reserve` free.
    pub(super) fn check_space(&mut self, needed: u64, reserve: u64) -> Result<(), BeginError> {
        let free = self.io.disk.free_bytes();
        if free >= needed.saturating_add(reserve) {
            return Ok(());
        }
        Err(BeginError::NoSpace { root: self.io.disk.root(), needed, free, reserve })
    }
}
