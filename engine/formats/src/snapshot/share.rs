//! Small snapshots of many groups share a file, a *bundle*, and with it one write and two syncs.
//!
//! A shared write is held in memory until it is finished, and then joins the bundle that is being gathered. One that grows too large
//! becomes a plain file instead. A bundle never changes. It is removed when none of its snapshots is left, or after those that are left
//! have been copied to another.

use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::{Completion, Disk};

use super::bundle_format::{BUNDLE_BYTES_MAX, Draft, MEMBER_BYTES_MAX, Part};
use super::bundle_job::BundleJob;
use super::bundles::Place;
use super::error::{BeginError, WriteFailure};
use super::format::{HEADER_BYTES, SnapshotHeader};
use super::names::{FileKey, bundle_name, bundle_temporary};
use super::open::StoredFile;
use super::output::Stage;
use super::store::SnapshotStore;
use super::types::{SnapshotMeta, StoreEvent, WriteId};

/// The free space beyond the reserve below which nothing is bundled. A plain file frees its space without a rewrite.
const FREE_BYTES_MIN: u64 = 4 * BUNDLE_BYTES_MAX as u64;
/// The pause after a bundle could not be rewritten.
const REWRITE_RETRY: Duration = Duration::from_secs(1);
/// The same if the cause is damage, which rarely passes.
const DAMAGE_RETRY: Duration = Duration::from_secs(60);

impl<D: Disk> SnapshotStore<D> {
    /// Like [`SnapshotStore::begin_write`], but a small snapshot joins a bundle, which waits for others until `due` at the latest.
    /// Builds below feature level 6 cannot read bundles.
    ///
    /// # Errors
    /// [`BeginError`]; nothing was started.
    pub fn begin_shared_write(
        &mut self,
        meta: SnapshotMeta,
        state_bytes: u64,
        due: Moment,
    ) -> Result<WriteId, BeginError> {
        let may_share = state_bytes <= MEMBER_BYTES_MAX
            && !self.space.is_tight
            && self.io.disk.free_bytes() >= self.settings.space_reserve_bytes.saturating_add(FREE_BYTES_MIN);
        self.begin_local(meta, state_bytes, may_share.then_some(due))
    }

    /// The number of writes that only wait for their bundle. They do not count against `writes_max`.
    #[doc(hidden)]
    pub fn bundled_writes(&self) -> usize {
        self.bundles.waiting
    }

    /// When bundles need a poll, even if the disk has no completions.
    pub(super) fn next_bundle_work(&self) -> Moment {
        let retry_at = self.bundles.retry_at.unwrap_or(Moment::NEVER);
        match &self.bundles.gathering {
            _ if self.bundles.wants_sweep => Moment(0),
            Some((_, due)) if self.bundles.writing.is_none() => {
                retry_at.min((*due).max(self.pace.opens_at()))
            }
            _ => retry_at,
        }
    }

    pub(super) fn move_bundles(&mut self) {
        self.gather();
        if self.write_bundle() {
            self.gather();
        }
        if self.bundles.wants_sweep || self.bundles.retry_at.is_some_and(|at| at <= self.now) {
            self.sweep();
        }
    }

    /// Moves finished writes into the next bundle, as far as it has room.
    fn gather(&mut self) {
        let (bundles, disk) = (&mut self.bundles, &mut self.io.disk);
        self.outputs.retain(|number, output| {
            let (Stage::Held { due }, Some(header)) = (output.stage, &output.header) else { return true };
            let empty = || (Draft { buffer: disk.buffer(BUNDLE_BYTES_MAX), parts: Vec::new() }, due);
            let (draft, earliest) = bundles.gathering.get_or_insert_with(empty);
            if !draft.has_room(header.file_bytes()) {
                *earliest = Moment(0);
                return true;
            }
            *earliest = due.min(*earliest);
            let file = draft.add(header.clone(), Some(WriteId(*number)));
            file[..HEADER_BYTES].copy_from_slice(&header.encode());
            for piece in output.queue.drain(..) {
                let (offset, len) = (piece.offset as usize, piece.len as usize);
                file[offset..offset + len].copy_from_slice(&piece.buffer.as_slice()[..len]);
                disk.recycle(piece.buffer);
            }
            bundles.waiting += 1;
            false
        });
    }

    /// Starts writing the gathered bundle if it is due, and returns whether it was.
    fn write_bundle(&mut self) -> bool {
        let may_write = self.bundles.writing.is_none() && self.pace.is_open();
        let now = self.now;
        let Some((draft, _)) = self.bundles.gathering.take_if(|(_, due)| may_write && *due <= now) else {
            return false;
        };
        let (bundle, bytes) = (self.next_bundle(), draft.file_bytes());
        let (free, reserve) = (self.io.disk.free_bytes(), self.settings.space_reserve_bytes);
        if free < bytes.saturating_add(reserve) {
            self.io.disk.recycle(draft.buffer);
            let file = bundle_temporary(bundle);
            self.fail_parts(draft.parts, &WriteFailure::NoSpace { file, offset: 0, free, reserve });
        } else {
            self.pace.take_in_full(bytes as u32);
            self.bundles.writing = Some(BundleJob::write(&mut self.io, bundle, draft));
        }
        true
    }

    fn next_bundle(&mut self) -> u64 {
        loop {
            self.bundles.last = self.bundles.last.wrapping_add(1);
            if !self.bundles.files.contains_key(&self.bundles.last) {
                return self.bundles.last;
            }
        }
    }

    /// Aborts the matching writes that wait for a bundle, and returns whether there were any. Their bytes stay in it, and make it stale.
    pub(super) fn abort_bundled(&mut self, which: impl Fn(WriteId, FileKey) -> bool) -> bool {
        let bundles = &mut self.bundles;
        let before = bundles.waiting;
        let gathered = bundles.gathering.iter_mut().flat_map(|(draft, _)| &mut draft.parts);
        for part in gathered.chain(bundles.writing.iter_mut().flat_map(BundleJob::parts)) {
            if let Some(write) = part.write.take_if(|write| which(*write, part.member.key)) {
                bundles.waiting -= 1;
                self.stats.failed += 1;
                self.events.push(StoreEvent::WriteFailed { write, failure: WriteFailure::Aborted });
                self.moved = true;
            }
        }
        bundles.waiting < before
    }

    fn fail_parts(&mut self, parts: Vec<Part>, failure: &WriteFailure) {
        for write in parts.into_iter().filter_map(|part| part.write) {
            self.bundles.waiting -= 1;
            self.stats.failed += 1;
            self.events.push(StoreEvent::WriteFailed { write, failure: failure.clone() });
        }
    }

    pub(super) fn on_bundle_completion(&mut self, bundle: u64, completion: Completion) {
        let is_rewrite = self.bundles.rewriting.as_ref().is_some_and(|job| job.bundle == bundle);
        let job = if is_rewrite { &mut self.bundles.rewriting } else { &mut self.bundles.writing };
        let Some(mut job) = job.take_if(|job| job.on_completion(&mut self.io, completion)) else { return };
        let parts = std::mem::take(job.parts());
        match (job.failure, job.old) {
            (None, old) => self.on_bundle_durable(bundle, old, parts),
            (Some(failure), None) => self.fail_parts(parts, &failure),
            (Some(failure), Some(old)) => {
                tracing::warn!(file = bundle_name(old), %failure, "cannot rewrite a bundle of snapshots; will retry");
                if job.unreadable.is_some_and(|key| self.drop_fallback(key)) {
                    return;
                }
                let has_failed_before =
                    self.bundles.files.get(&old).is_some_and(|file| file.retry_at > Moment(0));
                let is_damaged = matches!(failure, WriteFailure::Damaged(_))
                    || (job.unreadable.is_some() && has_failed_before);
                self.postpone_rewrite(old, if is_damaged { DAMAGE_RETRY } else { REWRITE_RETRY });
            }
        }
    }

    fn on_bundle_durable(&mut self, bundle: u64, old: Option<u64>, parts: Vec<Part>) {
        self.bundles.add(bundle, parts.iter().map(|part| part.member).collect());
        self.stats.written_bytes += self.bundles.files[&bundle].file_bytes();
        for Part { member, header, write } in parts {
            let (key, place) = (member.key, Place { bundle, offset: member.offset });
            let copied = self.files.get_mut(&key).and_then(|file| file.place.as_mut());
            if let Some(write) = write {
                self.bundles.waiting -= 1;
                self.bundles.revive(place, member.bytes);
                let file = StoredFile { place: Some(place), ..StoredFile::new(member.bytes, Ok(header)) };
                self.on_durable(write, key, file);
            } else if let Some(copied) = copied.filter(|copied| Some(copied.bundle) == old) {
                self.bundles.release(std::mem::replace(copied, place), member.bytes);
                self.bundles.revive(place, member.bytes);
            } else {
                // It was aborted or removed meanwhile.
                self.bundles.mark_stale(key.group, |other| other == key);
            }
        }
    }

    /// Removes the bundles that nothing needs, and starts the next rewrite.
    fn sweep(&mut self) {
        self.bundles.wants_sweep = false;
        let copied = self.bundles.rewriting.as_ref().and_then(|job| job.old);
        let is_read =
            |bundle| self.reads.values().any(|read| read.place.is_some_and(|at| at.bundle == bundle));
        let empty =
            self.bundles.files.iter().filter(|(_, file)| file.live_bytes == 0).map(|(bundle, _)| *bundle);
        let unused: Vec<u64> = empty.filter(|&bundle| Some(bundle) != copied && !is_read(bundle)).collect();
        for bundle in unused {
            let bytes = self.bundles.remove(bundle);
            self.unlink(bundle_name(bundle), bytes);
        }
        let retries = self.bundles.files.values().map(|file| file.retry_at);
        self.bundles.retry_at = retries.filter(|at| *at > self.now).min();
        if self.bundles.rewriting.is_none()
            && !self.keeps_all
            && let Some(old) = self.bundles.next_rewrite(self.now, self.space.is_tight)
        {
            self.begin_rewrite(old);
        }
    }

    /// A rewrite may use the reserve, because it gives back more than it takes.
    fn begin_rewrite(&mut self, old: u64) {
        let keys = self.bundles.files[&old].members.iter().map(|member| member.key);
        let damaged: Vec<FileKey> = keys.filter(|key| !self.is_good(*key)).collect();
        if damaged.into_iter().any(|key| self.drop_fallback(key)) {
            // The next sweep decides again.
            return;
        }
        let bundle = &self.bundles.files[&old];
        let live = bundle.members.iter().rev().filter_map(|member| {
            let place = Some(Place { bundle: old, offset: member.offset });
            let file = self.files.get(&member.key).filter(|file| file.place == place)?;
            Some(file.header.as_ref().ok().map(|header| (member.offset, header.clone())))
        });
        let bytes = bundle.rewritten_bytes();
        // A damaged snapshot stays where it is until a newer one replaces it.
        let Some(to_copy) = live.collect::<Option<Vec<(u64, SnapshotHeader)>>>() else {
            return self.postpone_rewrite(old, DAMAGE_RETRY);
        };
        if self.io.disk.free_bytes() < bytes {
            return self.postpone_rewrite(old, REWRITE_RETRY);
        }
        self.pace.take(bytes as u32);
        let draft = Draft { buffer: self.io.disk.buffer(bytes as usize), parts: Vec::new() };
        let bundle = self.next_bundle();
        self.bundles.rewriting = Some(BundleJob::rewrite(&mut self.io, bundle, draft, old, to_copy));
    }

    /// Removes a snapshot that cannot be copied, if its group uses a newer one. Returns whether it did.
    fn drop_fallback(&mut self, key: FileKey) -> bool {
        let is_surplus = !self.keeps_all
            && self.files.get(&key).is_some_and(|file| file.place.is_some())
            && self.covered(key.group, key.life) > Some(key.index);
        if is_surplus {
            self.bundles.mark_stale(key.group, |other| other == key);
            self.remove_file(key);
            self.stats.removed += 1;
        }
        is_surplus
    }

    fn postpone_rewrite(&mut self, bundle: u64, pause: Duration) {
        if let Some(file) = self.bundles.files.get_mut(&bundle) {
            file.retry_at = self.now.after(pause);
        }
        self.bundles.wants_sweep = true;
    }
}
