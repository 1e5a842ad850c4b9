//! The bundles of a store, and which of their bytes are still in use.
//!
//! A snapshot in a bundle is **live** while the store lists it, and **dead** afterwards. Only memory records the difference, so a dead one
//! reappears after a restart. That is harmless if a newer snapshot replaced it: retention drops it again. If it is damaged, or was removed
//! for any other reason, its bundle is **stale** and is rewritten at once. A crash before that is like a crash before the unlink of a plain file.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, LogIndex, Moment};

use super::bundle_format::{BUNDLE_BYTES_MAX, Draft, INDEX_BYTES, Member};
use super::bundle_job::BundleJob;
use super::names::{FileKey, SnapshotId};

/// Where in which bundle a snapshot is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) bundle: u64,
    pub(super) offset: u64,
}

/// A complete bundle.
pub(super) struct Bundle {
    pub(super) members: Vec<Member>,
    pub(super) live_bytes: u64,
    pub(super) dead_bytes: u64,
    pub(super) is_stale: bool,
    /// When to try again after a rewrite has failed.
    pub(super) retry_at: Moment,
}

impl Bundle {
    pub(super) fn file_bytes(&self) -> u64 {
        self.rewritten_bytes() + self.dead_bytes
    }

    /// The length of the bundle that would replace it.
    pub(super) fn rewritten_bytes(&self) -> u64 {
        self.live_bytes + 2 * INDEX_BYTES as u64
    }
}

#[derive(Default)]
pub(super) struct Bundles {
    pub(super) files: BTreeMap<u64, Bundle>,
    /// Every snapshot in them, live or dead, with its bundle.
    members: BTreeSet<(FileKey, u64)>,
    /// The highest bundle number in use, including those of unreadable bundles.
    pub(super) last: u64,
    /// The next bundle, and when it is due.
    pub(super) gathering: Option<(Draft, Moment)>,
    pub(super) writing: Option<BundleJob>,
    pub(super) rewriting: Option<BundleJob>,
    /// The number of writes that wait in `gathering` and `writing`.
    pub(super) waiting: usize,
    /// A bundle may need to be removed or rewritten.
    pub(super) wants_sweep: bool,
    /// The earliest retry of a rewrite. The store counts as idle until then.
    pub(super) retry_at: Option<Moment>,
}

impl Bundles {
    /// Adds a bundle. Its snapshots are dead until [`Bundles::revive`].
    pub(super) fn add(&mut self, bundle: u64, members: Vec<Member>) {
        self.members.extend(members.iter().map(|member| (member.key, bundle)));
        let dead_bytes = members.iter().map(|member| member.bytes).sum();
        self.files.insert(
            bundle,
            Bundle { members, live_bytes: 0, dead_bytes, is_stale: false, retry_at: Moment(0) },
        );
        self.wants_sweep = true;
    }

    /// Drops a bundle and returns its length.
    pub(super) fn remove(&mut self, bundle: u64) -> u64 {
        let Some(file) = self.files.remove(&bundle) else { return 0 };
        for member in &file.members {
            self.members.remove(&(member.key, bundle));
        }
        file.file_bytes()
    }

    /// Counts a snapshot of `bytes` as live.
    pub(super) fn revive(&mut self, place: Place, bytes: u64) {
        if let Some(file) = self.files.get_mut(&place.bundle) {
            (file.live_bytes, file.dead_bytes) = (file.live_bytes + bytes, file.dead_bytes - bytes);
        }
    }

    /// Counts a snapshot of `bytes` as dead.
    pub(super) fn release(&mut self, place: Place, bytes: u64) {
        if let Some(file) = self.files.get_mut(&place.bundle) {
            (file.live_bytes, file.dead_bytes) = (file.live_bytes - bytes, file.dead_bytes + bytes);
            self.wants_sweep = true;
        }
    }

    /// Marks as stale the bundles that hold one of a group's matching snapshots, live or dead.
    pub(super) fn mark_stale(&mut self, group: GroupId, which: impl Fn(FileKey) -> bool) {
        let first = FileKey { group, life: 0, index: LogIndex(0), id: SnapshotId(0) };
        let of_group = self.members.range((first, 0)..).take_while(|(key, _)| key.group == group);
        for (_, bundle) in of_group.filter(|(key, _)| which(*key)) {
            if let Some(file) = self.files.get_mut(bundle) {
                (file.is_stale, self.wants_sweep) = (true, true);
            }
        }
    }

    pub(super) fn request_sweep(&mut self) {
        self.wants_sweep = !self.files.is_empty();
    }

    pub(super) fn dead_bytes(&self) -> u64 {
        self.files.values().map(|file| file.dead_bytes).sum()
    }

    /// The bytes of all bundles that are not part of a live snapshot.
    pub(super) fn overhead_bytes(&self) -> u64 {
        self.dead_bytes() + (self.files.len() * 2 * INDEX_BYTES) as u64
    }

    /// The cheapest bundle that needs rewriting.
    ///
    /// Snapshots that were taken together are usually replaced together, so most bundles die without being copied. Unless space is tight,
    /// dead bytes may therefore grow to as much as the live ones, plus one bundle.
    pub(super) fn next_rewrite(&self, now: Moment, is_tight: bool) -> Option<u64> {
        let live_bytes: u64 = self.files.values().map(|file| file.live_bytes).sum();
        let is_sparse = self.dead_bytes() > live_bytes + BUNDLE_BYTES_MAX as u64;
        let wanted = self.files.iter().filter(|(_, file)| {
            let is_wasteful = is_tight || file.is_stale || (is_sparse && file.dead_bytes > file.live_bytes);
            is_wasteful && file.live_bytes > 0 && file.dead_bytes > 0 && file.retry_at <= now
        });
        wanted.min_by_key(|(_, file)| file.live_bytes).map(|(bundle, _)| *bundle)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.gathering.is_none() && !self.wants_sweep
    }
}
