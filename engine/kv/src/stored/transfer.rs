//! Passes over a whole group: digests, snapshots, splits and merges.

use logdrive_api::{BadSnapshot, DigestHash, DiskResult, RecordWrite, SnapshotStream};
use logdrive_shard::GroupId;

use super::layout::{Summary, name_of, suffix};
use super::records::{Records, WHOLE_BYTES_MAX};
use super::staging::Original;
use super::tidy::delete_range;
use super::{Rows, StoredGroup};
use crate::expiry::NEVER;
use crate::load::KvLoading;
use crate::merge::Merge;
use crate::object::{Kind, Object};
use crate::operations::OBJECT_BYTES_MAX;
use crate::pack::{Damaged, Pack, Walk, reading_from};
use crate::record::{ObjectDigest, Record};
use crate::slots::Split;
use crate::view::{
    END_OF_RECORDS, MAGIC, VERSION, VERSION_SPLIT, VERSION_TIMED, VERSION_UNTIMED, put_clock_offset,
    put_head, put_watches,
};

/// Snapshots and copies proceed in pieces of about this size.
const PIECE_BYTES: usize = 128 << 10;
/// What a snapshot adds to a key: two lengths and an expiry. A collection also has its time of change and its count.
const HEAD_BYTES: u64 = 16;
const TYPED_HEAD_BYTES: u64 = 32;

impl StoredGroup {
    /// Roughly the length of a snapshot.
    #[doc(hidden)]
    pub fn snapshot_bytes(&self) -> u64 {
        self.summary.bytes
            + self.summary.keys * if self.summary.is_typed { TYPED_HEAD_BYTES } else { HEAD_BYTES }
    }

    /// The digest that a [`KvMachine`](crate::KvMachine) has in the same state. Reads the whole group.
    pub fn digest(&self, rows: &dyn Rows) -> DiskResult<u64> {
        let mut body = self.body(rows, false)?;
        while body.next_piece()?.is_some() {}
        Ok(body.digest)
    }

    fn body(&self, rows: &dyn Rows, is_timed: bool) -> DiskResult<SnapshotBody> {
        let digest = self.summary.empty_table().digest().wrapping_add(self.watches.digest());
        let records = Some(Records::new(rows, self.summary)?);
        Ok(SnapshotBody { records, large: None, is_timed, hash: DigestHash::wanted(), digest })
    }

    /// The group as it is now, in the snapshot format of a [`KvMachine`](crate::KvMachine).
    pub fn snapshot(&self, rows: &dyn Rows) -> DiskResult<SnapshotStream> {
        let summary = self.summary;
        let version = match (summary.is_typed, summary.clock > 0 || summary.next_expiry != NEVER) {
            (true, _) => VERSION,
            (false, true) => VERSION_TIMED,
            (false, false) => VERSION_UNTIMED,
        };
        let (mut header, is_timed) = (Vec::new(), version != VERSION_UNTIMED);
        put_clock_offset(summary.group_clock(), &mut header);
        if let Some(ownership) = summary.ownership {
            header.extend([&MAGIC[..], &VERSION_SPLIT.to_le_bytes(), &ownership.encode()].concat());
        }
        put_watches(&self.watches, &mut header);
        header.extend([&MAGIC[..], &version.to_le_bytes(), &summary.keys.to_le_bytes()].concat());
        if is_timed {
            header.extend(summary.clock.to_le_bytes());
        }
        let mut body = self.body(rows, is_timed)?;
        Ok(Box::new(
            std::iter::once(Ok(header)).chain(std::iter::from_fn(move || body.next_piece().transpose())),
        ))
    }

    /// Stages the next bytes of a snapshot, in a group that began empty. It writes the pages of a large collection.
    pub fn load(&mut self, rows: &dyn Rows, bytes: &[u8]) -> DiskResult<()> {
        let mut loading = self.loading.take().unwrap_or_else(|| Box::new(KvLoading::new()));
        let outcome = self.load_into(rows, &mut loading, bytes);
        self.loading = Some(loading);
        outcome
    }

    fn load_into(&mut self, rows: &dyn Rows, loading: &mut KvLoading, bytes: &[u8]) -> DiskResult<()> {
        reading_from(&|key| self.row(rows, key), || loading.push(bytes))??;
        self.summary.update_from(loading.table_mut());
        let loaded = std::mem::replace(loading.table_mut(), self.summary.empty_table());
        for record in loaded.iter() {
            match record.object() {
                Some(object) if object.value.pack().is_paged() => {
                    let mut object = Object::clone(object);
                    self.write_pages(rows, &mut object, usize::MAX)?;
                    self.stage_new(rows, &Record::with_object(object, 0, record.order()))?;
                }
                _ => self.stage_new(rows, record)?,
            }
        }
        // A restore loads before the level is known. But only a level with trees has larger collections.
        let whole_bytes_max = if self.writes_trees { WHOLE_BYTES_MAX } else { OBJECT_BYTES_MAX };
        let large = loading.partial_mut().filter(|object| object.value.pack().bytes() > whole_bytes_max);
        // The members of a sorted set arrive in random order, so they stay in memory until the last.
        large.map_or(Ok(()), |object| self.write_pages(rows, object, 1))
    }

    /// Writes the first `packs` of a collection that is being loaded as trees, in pieces, and keeps only their roots.
    fn write_pages(&self, rows: &dyn Rows, object: &mut Object, packs: usize) -> DiskResult<()> {
        let (name, kinds) = (name_of(rows, &object.key), [object.value.kind(), Kind::Hash]);
        for ((number, kind), pack) in (0..).zip(kinds).zip(object.value.packs_mut()).take(packs) {
            let prefix = self.summary.pages_prefix(&[&name[..], &[number]].concat());
            let mut pieces = Pieces::new(|piece| rows.write_loaded(piece));
            let root = pack.store(&prefix, 1, &mut |row| pieces.add(row));
            pieces.finish()?;
            *pack =
                root.open(prefix, kind.name_bytes_min()).ok_or(Damaged("a loaded collection has no root"))?;
        }
        Ok(())
    }

    /// Whether a load has begun, and is not finished.
    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Checks that the snapshot was complete.
    pub fn finish_load(&mut self) -> DiskResult<()> {
        let table = self.loading.take().ok_or(BadSnapshot::Truncated { bytes: 0 })?.finish()?;
        table.watches.iter().for_each(|mark| self.watches.insert(mark));
        Ok(())
    }

    /// Copies the upper half of a split into the empty `child`. It writes the keys and stages the rest.
    pub fn fork(&self, rows: &dyn Rows, child: &mut StoredGroup, split: Split) -> DiskResult<()> {
        child.summary.ownership = Some(split.halves(self.ownership(), child.summary.group).1);
        child.watches.adopt(&self.watches, |slot| split.takes_slot(slot), self.summary.clock);
        child.copy_from(rows, self.summary, |key| split.takes(key))
    }

    /// Keeps only the lower half of a split. It copies those keys into a new generation, and stages the switch to it.
    pub fn split(&mut self, rows: &dyn Rows, child: GroupId, split: Split) -> DiskResult<()> {
        let whole = self.summary;
        self.begin_generation();
        self.summary.ownership = Some(split.halves(whole.ownership, child).0);
        self.watches.retain(|slot| !split.takes_slot(slot));
        // An earlier attempt may have been interrupted.
        delete_range(rows, whole.generations(self.summary.generation..u64::MAX))?;
        self.copy_from(rows, whole, |key| !split.takes(key))
    }

    /// Whether `right`, whose snapshot is `state`, is the upper neighbour.
    pub fn accepts_merge(&self, right: GroupId, state: &[u8]) -> bool {
        self.ownership().and_then(|own| own.next()) == Some(right)
            && Merge::new(self.ownership(), self.summary.group_clock(), state).is_ok()
    }

    /// Stages the keys and slots of such a group.
    pub fn merge(&mut self, rows: &dyn Rows, state: &[u8]) -> DiskResult<()> {
        let merge = Merge::new(self.ownership(), self.summary.group_clock(), state)?;
        (self.summary.clock, self.summary.clock_offset) = (merge.clock.now(), merge.clock.offset());
        self.summary.ownership = Some(merge.ownership);
        self.summary.is_typed |= merge.is_typed();
        merge.merge_watches(&mut self.watches);
        for record in merge.records() {
            let original = self.original(rows, self.summary.head_key_of(rows, record.key()), false)?;
            self.stage_key(rows, original, Some(&record))?;
        }
        self.update_next_expiry(rows)
    }

    fn copy_from(
        &mut self,
        rows: &dyn Rows,
        source: Summary,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> DiskResult<()> {
        (self.summary.clock, self.summary.is_typed) = (source.clock, source.is_typed);
        self.summary.clock_offset = source.clock_offset;
        let (mut records, mut written) = (Records::new(rows, source)?, 0);
        while let Some(record) = records.next_record()? {
            if !wanted(record.key()) {
                continue;
            }
            // The pages of a large collection keep their ids, and so its roots stay valid.
            let packs = record.object().map_or([None; 2], |object| object.value.packs());
            let mut pieces = Pieces::new(|piece| rows.write(piece));
            for (keys, _) in packs.into_iter().flatten().filter_map(Pack::walk) {
                for page in records.pages_in(keys) {
                    let (key, page) = page?;
                    pieces.add((self.summary.pages_prefix(suffix(&key)), Some(page)));
                }
            }
            pieces.finish()?;
            self.stage_new(rows, &record)?;
            if self.summary.bytes - written >= PIECE_BYTES as u64 {
                written = self.summary.bytes;
                rows.write(std::mem::take(&mut self.staged).into_iter().collect())?;
            }
        }
        Ok(())
    }

    fn stage_new(&mut self, rows: &dyn Rows, record: &Record) -> DiskResult<()> {
        let original =
            Original { head_key: self.summary.head_key_of(rows, record.key()), ..Original::default() };
        self.stage_key(rows, original, Some(record)).map(drop)
    }
}

/// Rows that are written in pieces. After a failure, the rest are dropped.
struct Pieces<W> {
    write: W,
    piece: Vec<RecordWrite>,
    bytes: usize,
    outcome: DiskResult<()>,
}

impl<W: Fn(Vec<RecordWrite>) -> DiskResult<()>> Pieces<W> {
    fn new(write: W) -> Pieces<W> {
        Pieces { write, piece: Vec::new(), bytes: 0, outcome: Ok(()) }
    }

    fn add(&mut self, row: RecordWrite) {
        self.bytes += row.1.as_ref().map_or(0, Vec::len);
        self.piece.push(row);
        if self.bytes >= PIECE_BYTES {
            self.write();
        }
    }

    fn write(&mut self) {
        let piece = std::mem::take(&mut self.piece);
        self.bytes = 0;
        if self.outcome.is_ok() && !piece.is_empty() {
            self.outcome = (self.write)(piece);
        }
    }

    fn finish(mut self) -> DiskResult<()> {
        self.write();
        self.outcome
    }
}

/// The records and the trailer of a snapshot.
struct SnapshotBody {
    /// `None` after the trailer or an error.
    records: Option<Records>,
    /// The collection that is written page by page.
    large: Option<(Walk, ObjectDigest)>,
    is_timed: bool,
    hash: DigestHash,
    digest: u64,
}

impl SnapshotBody {
    fn next_piece(&mut self) -> DiskResult<Option<Vec<u8>>> {
        let Some(mut records) = self.records.take() else { return Ok(None) };
        let mut out = Vec::new();
        while out.len() < PIECE_BYTES {
            if let Some((walk, digest)) = &mut self.large {
                if let Some(piece) = records.next_piece(walk)? {
                    out.extend_from_slice(&piece);
                    digest.add(&piece);
                } else {
                    self.digest = self.digest.wrapping_add(digest.end());
                    self.large = None;
                }
            } else if let Some(record) = records.next_record()? {
                self.put(&record, &mut out);
            } else {
                if self.is_timed {
                    out.extend(END_OF_RECORDS);
                }
                out.extend(self.digest.to_le_bytes());
                return Ok(Some(out));
            }
        }
        self.records = Some(records);
        Ok(Some(out))
    }

    fn put(&mut self, record: &Record, out: &mut Vec<u8>) {
        put_head(record, out);
        if let Some(object) = record.object() {
            self.large = object.value.pack().walk().map(|(_, walk)| (walk, ObjectDigest::new(object)));
            if self.large.is_some() {
                return;
            }
            object.value.pack().pieces().for_each(|piece| out.extend_from_slice(piece));
        }
        self.digest = self.digest.wrapping_add(record.digest(self.hash));
    }
}
