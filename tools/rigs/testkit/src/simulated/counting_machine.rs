//! A machine on disk, over any ordered store, that notices an entry that is applied twice or left out.
//!
//! `#` and a key count a write of that key; as a query they read the count. `T`, a timestamp and a duration in tenths of a second take a
//! lock; the query `T` says whether it is held. The write `term` replies with its term.

use std::collections::BTreeMap;

use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, DigestScheme, DiskMachine, DiskResult, DiskSettings, RecordWrite, Replies, SnapshotStream,
};

/// Rows are padded in a snapshot, so that a small state takes several chunks.
const ROW_BYTES: usize = 1500;
/// A write that ends with this repeats its reply to more than a megabyte.
pub const LOUD: &[u8] = b" loud";
const LAST_INDEX: Row = *b"i.";
const TIME: Row = *b"t.";
const LOCK: Row = *b"l.";

/// `#` and a key for a count, `>` and a key for the child that a split has given it to, or one of the above.
type Row = [u8; 2];

pub trait Backend: Send + Sync + 'static {
    fn scan(&self, prefix: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)>;
    fn write(&self, batch: Vec<RecordWrite>) -> DiskResult<()>;
    fn sync(&self) -> DiskResult<()>;
    /// Called with each payload after it is staged, each query, and the names of other calls.
    fn check(&self, _what: &[u8]) -> DiskResult<()> {
        Ok(())
    }
    /// Called with the prefix of a group's data before it is read or deleted.
    fn read(&self, _prefix: &[u8]) -> DiskResult<()> {
        Ok(())
    }
    fn recover(&self) -> DiskResult<()> {
        Err("no recovery".into())
    }
    fn scrub(&self) -> Vec<GroupId> {
        Vec::new()
    }
    fn discard_damage(&self, _group: GroupId) {}
    fn is_commit_due(&self) -> bool {
        false
    }
    fn headroom_bytes(&self) -> u64 {
        u64::MAX
    }
    /// Its node, for [`is_lost_on`], and its scheme.
    fn identity(&self) -> (u32, DigestScheme) {
        Default::default()
    }
}

/// Whether a node ignores a write, which makes its replica differ. Such a write has `!` after its key, and then the nodes.
pub fn is_lost_on(payload: &[u8], node: u32) -> bool {
    matches!(payload, [b'#', _, b'!', nodes @ ..] if nodes.contains(&(node as u8)))
}

pub struct Counters<B>(pub B, pub DiskSettings);

pub struct Rows {
    prefix: Vec<u8>,
    rows: BTreeMap<Row, u64>,
    staged: BTreeMap<Row, Option<u64>>,
}

pub fn data_prefix(group: u64) -> Vec<u8> {
    [b"d", &group.to_be_bytes()[..]].concat()
}

impl Rows {
    fn get(&self, row: Row) -> u64 {
        self.rows.get(&row).copied().unwrap_or(0)
    }

    fn set(&mut self, row: Row, value: u64) {
        self.rows.insert(row, value);
        self.staged.insert(row, Some(value));
    }

    fn fill(&mut self, row: Row, value: u64) {
        assert!(!self.rows.contains_key(&row), "a load or fork into a group that was not empty");
        self.set(row, value);
    }

    fn moved(&self, request: &[u8]) -> Option<GroupId> {
        let [b'#', key, ..] = *request else { return None };
        self.rows.range([b'>', 0]..=[b'>', key]).last().map(|(_, child)| GroupId(*child))
    }

    /// The marker of the latest split, and its child.
    fn neighbour(&self) -> Option<(Row, GroupId)> {
        self.rows.range([b'>', 0]..=[b'>', u8::MAX]).next().map(|(row, child)| (*row, GroupId(*child)))
    }

    fn garbage(&self) -> Option<Row> {
        self.rows.keys().copied().find(|row| self.moved(row).is_some())
    }
}

impl<B: Backend> DiskMachine for Counters<B> {
    type Group = Rows;

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        Ok(self
            .0
            .scan(&[b"r", prefix].concat())
            .into_iter()
            .map(|(key, value)| (key[1..].to_vec(), value))
            .collect())
    }

    fn open(&self, group: GroupId) -> DiskResult<Rows> {
        let prefix = data_prefix(group.0);
        let rows = self
            .0
            .scan(&prefix)
            .into_iter()
            .map(|(key, value)| ([key[9], key[10]], number(&value)))
            .collect();
        Ok(Rows { prefix, rows, staged: BTreeMap::new() })
    }

    fn apply(&self, group: &mut Rows, entries: &[ApplyEntry<'_>], replies: &mut Replies) -> DiskResult<()> {
        for &ApplyEntry { index, payload, .. } in entries {
            assert!(group.get(LAST_INDEX) < index.0, "entry {index} is applied twice");
            group.set(LAST_INDEX, index.0);
            let row = [payload[0], payload[1]];
            if row[0] == b'T' {
                group.set(TIME, group.get(TIME).max(number(&payload[1..])));
                if payload[9] > 0 {
                    group.set(LOCK, group.get(TIME) + 100 * u64::from(payload[9]));
                }
            } else if !is_lost_on(payload, self.0.identity().0) {
                group.set(row, group.get(row) + 1);
            }
            self.0.check(payload)?;
            let copies = if payload.ends_with(LOUD) { 140_000 } else { 1 };
            let number = if payload == b"term" { replies.term().0 } else { group.get(row) };
            replies.push(&number.to_le_bytes().repeat(copies));
        }
        Ok(())
    }

    fn feeds_replies(&self) -> bool {
        true
    }

    fn is_commit_due(&self, _group: &Rows) -> bool {
        self.0.is_commit_due()
    }

    fn commit(&self, groups: &mut [&mut Rows], records: &[RecordWrite]) -> DiskResult<()> {
        let mut batch: Vec<_> =
            records.iter().map(|(key, value)| ([b"r", &key[..]].concat(), value.clone())).collect();
        for group in groups {
            for (row, value) in std::mem::take(&mut group.staged) {
                batch.push((
                    [&group.prefix[..], &row].concat(),
                    value.map(|value| value.to_le_bytes().to_vec()),
                ));
            }
        }
        self.0.write(batch)
    }

    fn sync(&self) -> DiskResult<()> {
        self.0.sync()
    }

    fn query(&self, group: &Rows, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        self.0.read(&group.prefix)?;
        reply.extend(group.get([request[0], request[1]]).to_le_bytes());
        if request.ends_with(b"padded") {
            reply.resize(8 << 20, 0);
        }
        self.0.check(request)
    }

    fn snapshot(&self, group: &Rows) -> DiskResult<SnapshotStream> {
        self.0.check(b"snapshot")?;
        self.0.read(&group.prefix)?;
        let rows = group.rows.iter().filter(|(row, _)| group.moved(*row).is_none());
        let mut pieces: Vec<_> = rows
            .map(|(row, value)| Ok([&row[..], &value.to_le_bytes(), &[0; ROW_BYTES - 10]].concat()))
            .collect();
        pieces.push(self.0.check(b"stream").map(|()| Vec::new()));
        Ok(Box::new(pieces.into_iter()))
    }

    fn load(&self, group: &mut Rows, bytes: &[u8]) -> DiskResult<usize> {
        let Some(row) = bytes.get(..ROW_BYTES) else { return Ok(0) };
        group.fill([row[0], row[1]], number(&row[2..]));
        Ok(ROW_BYTES)
    }

    fn finish_load(&self, _: &mut Rows) -> DiskResult<()> {
        self.0.check(b"load")
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        self.0.read(&data_prefix(group.0))?;
        let rows = self.0.scan(&data_prefix(group.0));
        rows.chunks(3)
            .try_for_each(|rows| self.0.write(rows.iter().map(|(key, _)| (key.clone(), None)).collect()))
    }

    fn recover(&self) -> DiskResult<()> {
        self.0.recover()
    }

    fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        Ok(self.0.scrub())
    }

    fn discard_damage(&self, group: GroupId, _is_replaced: bool) -> DiskResult<()> {
        self.0.discard_damage(group);
        Ok(())
    }

    fn headroom_bytes(&self) -> u64 {
        self.0.headroom_bytes()
    }

    fn state_bytes(&self, group: &Rows) -> u64 {
        (group.rows.len() * ROW_BYTES) as u64
    }

    fn digest_scheme(&self, _group: &Rows) -> DigestScheme {
        self.0.identity().1
    }

    fn needs_tidying(&self, group: &Rows) -> bool {
        group.garbage().is_some()
    }

    fn tidy(&self, group: &mut Rows) -> DiskResult<()> {
        if let Some(row) = group.garbage() {
            group.rows.remove(&row);
            group.staged.insert(row, None);
        }
        Ok(())
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        payload.starts_with(b"T").then_some(1)
    }

    fn time_entry(&self) -> &[u8] {
        b"T........\0"
    }

    fn query_at(&self, time: u64, group: &Rows, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<bool> {
        if request != b"T" {
            return self.query(group, request, reply).map(|()| false);
        }
        let expiry = self.next_expiry(group);
        reply.push(expiry.is_some_and(|expiry| expiry > time).into());
        Ok(expiry.is_some_and(|expiry| expiry <= time))
    }

    fn next_expiry(&self, group: &Rows) -> Option<u64> {
        Some(group.get(LOCK)).filter(|end| *end > group.get(TIME))
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn accepts_split(&self, group: &Rows, argument: &[u8]) -> bool {
        group.moved(&[b'#', argument[0]]).is_none()
    }

    fn fork(&self, parent: &Rows, child: &mut Rows, argument: &[u8]) -> DiskResult<()> {
        for (row, value) in parent.rows.iter().filter(|(row, _)| row[0] != b'#' || row[1] >= argument[0]) {
            child.fill(*row, *value);
            self.commit(&mut [&mut *child], &[])?;
        }
        self.0.check(b"fork")
    }

    fn split(&self, parent: &mut Rows, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        parent.fill([b'>', argument[0]], child.0);
        Ok(())
    }

    fn entry_moved(&self, group: &Rows, payload: &[u8]) -> Option<GroupId> {
        group.moved(payload)
    }

    fn query_moved(&self, group: &Rows, request: &[u8]) -> Option<GroupId> {
        group.moved(request)
    }

    fn supports_merges(&self) -> bool {
        true
    }

    fn accepts_merge(&self, group: &Rows, right: GroupId, _state: &[u8]) -> bool {
        group.neighbour().is_none_or(|(_, child)| child == right)
    }

    fn merge(&self, group: &mut Rows, _right: GroupId, state: &[u8]) -> DiskResult<()> {
        if let Some((marker, _)) = group.neighbour() {
            group.rows.remove(&marker);
            group.staged.insert(marker, None);
        }
        for row in state.chunks(ROW_BYTES) {
            let (name, value) = ([row[0], row[1]], number(&row[2..]));
            group.set(name, if name[0] == b'>' { value } else { value.max(group.get(name)) });
        }
        self.0.check(b"merge")
    }

    fn settings(&self) -> DiskSettings {
        self.1.clone()
    }
}

pub fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*bytes.first_chunk().unwrap())
}
