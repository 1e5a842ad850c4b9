//! A group in memory and a stored group that must behave alike.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logdrive::api::{ApplyEntry, DiskResult, RecordWrite, Replies, StateMachine};
use logdrive::kv::slots::Split;
use logdrive::kv::stored::{Outline, RowIter, Rows, StoredGroup};
use logdrive::kv::{KvMachine, Query};
use logdrive_shard::{GroupId, LogIndex};

use crate::requests::request;

/// Rows in memory, with injected errors.
#[derive(Default)]
pub(crate) struct FakeRows {
    pub(crate) rows: RefCell<BTreeMap<Vec<u8>, Vec<u8>>>,
    /// The access with this number fails, counting from 1.
    pub(crate) fails_in: Cell<usize>,
    pub(crate) read: Cell<usize>,
    pub(crate) written: Cell<usize>,
    pub(crate) read_bytes: Cell<usize>,
    pub(crate) written_bytes: Cell<usize>,
    /// Whether it knows only every other outline that it is asked for.
    pub(crate) forgets_outlines: Cell<bool>,
    outlines_asked: Cell<usize>,
    /// The deleted rows, and how many of them scans have passed on the way to their first row.
    tombstones: RefCell<BTreeSet<Vec<u8>>>,
    pub(crate) tombstones_passed: Cell<usize>,
}

impl FakeRows {
    fn access(&self) -> DiskResult<()> {
        if self.fails_in.replace(self.fails_in.get().saturating_sub(1)) == 1 {
            Err("injected".into())
        } else {
            Ok(())
        }
    }

    fn commit(&self, group: &mut StoredGroup) -> DiskResult<()> {
        let mut staged = Vec::new();
        group.take_staged(&mut staged);
        self.write(staged)
    }
}

impl Rows for FakeRows {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        self.read.update(|count| count + 1);
        let row = self.rows.borrow().get(key).cloned();
        self.read_bytes.update(|bytes| bytes + key.len() + row.as_ref().map_or(0, Vec::len));
        self.access().map(|()| row)
    }

    fn outline(&self, key: &[u8]) -> Option<Outline> {
        self.outlines_asked.update(|count| count + 1);
        let is_forgotten = self.forgets_outlines.get() && self.outlines_asked.get().is_multiple_of(2);
        assert!(Outline::applies_to(key));
        Outline::of(self.rows.borrow().get(key)?).filter(|_| !is_forgotten)
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        let rows = self.rows.borrow();
        let first = rows.range(keys.clone()).next().map_or(&keys.end, |(key, _)| key).clone();
        let passed = self.tombstones.borrow().range(keys.start.clone()..first).count();
        self.tombstones_passed.update(|count| count + passed);
        let rows = rows.range(keys).map(|(key, value)| self.access().map(|()| (key.clone(), value.clone())));
        Ok(Box::new(rows.collect::<Vec<_>>().into_iter()))
    }

    fn write(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        self.access()?;
        self.written.update(|count| count + rows.len());
        for (key, value) in rows {
            self.written_bytes.update(|bytes| bytes + key.len() + value.as_ref().map_or(0, Vec::len));
            self.tombstones.borrow_mut().extend(value.is_none().then(|| key.clone()));
            match value {
                Some(value) => self.rows.borrow_mut().insert(key, value),
                None => self.rows.borrow_mut().remove(&key),
            };
        }
        Ok(())
    }

    fn hash(&self, key: &[u8]) -> [u8; 32] {
        ring::digest::digest(&ring::digest::SHA256, key).as_ref().try_into().unwrap()
    }
}

pub(crate) struct Pair {
    pub(crate) memory: KvMachine,
    pub(crate) stored: StoredGroup,
    pub(crate) rows: FakeRows,
    pub(crate) time: u64,
    pub(crate) level: u16,
    group: GroupId,
    index: u64,
}

impl Pair {
    pub(crate) fn new() -> Pair {
        Pair::at_level(logdrive::node::LEVEL_MAX)
    }

    pub(crate) fn at_level(level: u16) -> Pair {
        let (mut memory, rows, group) = (KvMachine::new(), FakeRows::default(), GroupId(1));
        memory.open(&[group]);
        rows.forgets_outlines.set(true);
        Pair {
            memory,
            stored: StoredGroup::open(&rows, group).unwrap(),
            rows,
            time: 0,
            level,
            group,
            index: 0,
        }
    }

    /// Makes a call and commits it. After an injected error it reopens the group and tries again, as the engine does.
    pub(crate) fn run<R>(&mut self, call: impl Fn(&mut StoredGroup, &FakeRows) -> DiskResult<R>) -> R {
        self.stored.set_level(self.level);
        let result = call(&mut self.stored, &self.rows)
            .and_then(|result| self.rows.commit(&mut self.stored).map(|()| result));
        self.rows.fails_in.set(0);
        result.unwrap_or_else(|error| {
            assert_eq!(error.to_string(), "injected");
            self.reopen();
            self.run(call)
        })
    }

    pub(crate) fn reopen(&mut self) {
        self.rows.fails_in.set(0);
        self.stored = StoredGroup::open(&self.rows, self.group).unwrap();
    }

    /// Applies one batch, with a millisecond between its entries. Returns the last reply.
    pub(crate) fn apply(&mut self, mut payloads: Vec<Vec<u8>>) -> Vec<u8> {
        let mut entries = Vec::new();
        for payload in &mut payloads {
            (self.index, self.time) = (self.index + 1, self.time + 1);
            if let Some(at) = StoredGroup::time_at(payload) {
                payload[at..at + 8].copy_from_slice(&self.time.to_le_bytes());
            }
            entries.push(ApplyEntry { slot: 0, group: self.group, index: LogIndex(self.index), payload });
        }
        let mut expected = Replies::default();
        self.memory.apply(&entries, &mut expected);
        let found = self.run(|stored, rows| {
            let mut replies = Replies::default();
            stored.apply(rows, &entries, &mut replies).map(|()| replies)
        });
        for (n, entry) in entries.iter().enumerate() {
            assert_eq!(found.get(n), expected.get(n), "{}", entry.payload.escape_ascii());
        }
        assert_eq!(
            [self.memory.applied_time(0), self.stored.applied_time()].map(|time| time <= self.time),
            [true; 2]
        );
        assert_eq!(self.stored.applied_time(), self.memory.applied_time(0));
        if let Some((due, _)) = self.memory.next_end(None) {
            assert!(self.stored.next_expiry().unwrap() <= due);
        }
        found.get(entries.len() - 1).to_vec()
    }

    /// Applies an entry to the stored group alone, and discards the result.
    pub(crate) fn rehearse(&mut self, payload: &[u8]) {
        let entry = ApplyEntry { slot: 0, group: self.group, index: LogIndex(self.index + 1), payload };
        self.stored.apply(&self.rows, &[entry], &mut Replies::default()).unwrap();
        self.reopen();
    }

    /// The stored group's reply, and whether it depends on an expiry.
    pub(crate) fn ask(&mut self, time: u64, request: &[u8]) -> (Vec<u8>, bool) {
        self.run(|stored, rows| {
            let mut reply = Vec::new();
            stored.query_at(rows, time, request, &mut reply).map(|saw_expired| (reply, saw_expired))
        })
    }

    pub(crate) fn query(&mut self, time: u64, request: &[u8]) {
        let mut reply = Vec::new();
        let saw_expired = self.memory.query_at(time, 0, request, &mut reply);
        assert_eq!(self.ask(time, request), (reply, saw_expired), "{}", request.escape_ascii());
    }

    pub(crate) fn tidy(&mut self) {
        while self.memory.tidy() {}
        while self.stored.needs_tidying() {
            self.run(|stored, rows| stored.tidy(rows));
        }
        self.query(0, &request(Query::Count));
    }

    pub(crate) fn snapshot(&mut self) -> Vec<u8> {
        self.run(|stored, rows| stored.snapshot(rows)?.collect::<DiskResult<Vec<_>>>()).concat()
    }

    /// Gives each side the other's snapshot.
    pub(crate) fn exchange(&mut self, piece_bytes: usize) {
        let (from_store, mut from_memory) = (self.snapshot(), Vec::new());
        let mut view = self.memory.freeze(0);
        while !self.memory.write_view(&mut view, 1 << 20, &mut from_memory) {}
        self.memory.release(view);
        assert_eq!(from_store.len(), from_memory.len());
        self.load_memory(&from_store);
        StoredGroup::destroy(&self.rows, self.group).unwrap();
        assert!(self.rows.rows.borrow().is_empty());
        self.reopen();
        for piece in from_memory.chunks(piece_bytes) {
            self.run(|stored, rows| stored.load(rows, piece));
        }
        self.run(|stored, _| stored.finish_load());
        self.query(0, &request(Query::Digest));
    }

    /// Splits the group and carries on with one half.
    pub(crate) fn split(&mut self, follows_child: bool) {
        let slots = self.stored.ownership().map_or(0..16_384, |own| own.slots());
        let Some(split) = Split::new(slots.clone(), slots.start.midpoint(slots.end)) else { return };
        let id = GroupId(self.group.0 + 1);
        let half = self.memory.split(0, id, &split.encode()).unwrap();
        if follows_child {
            let level = self.level;
            self.run(|parent, rows| {
                StoredGroup::destroy(rows, id)?;
                let mut child = StoredGroup::open(rows, id)?;
                child.set_level(level);
                parent.fork(rows, &mut child, split).and_then(|()| rows.commit(&mut child))
            });
            StoredGroup::destroy(&self.rows, std::mem::replace(&mut self.group, id)).unwrap();
            self.reopen();
            self.load_memory(&half);
        } else {
            self.run(|parent, rows| parent.split(rows, id, split));
        }
        self.query(0, &request(Query::Digest));
    }

    /// Splits off the upper half, lets time pass in the lower one, and merges them again.
    pub(crate) fn split_and_merge(&mut self) {
        let slots = self.stored.ownership().map_or(0..16_384, |own| own.slots());
        let Some(split) = Split::new(slots.clone(), slots.start.midpoint(slots.end)) else { return };
        let id = GroupId(self.group.0 + 1);
        let half = self.memory.split(0, id, &split.encode()).unwrap();
        self.run(|parent, rows| parent.split(rows, id, split));
        self.time += 20;
        self.apply(vec![StoredGroup::TIME_ENTRY.to_vec()]);
        assert!(self.stored.accepts_merge(id, &half) && !self.stored.accepts_merge(GroupId(id.0 + 1), &half));
        self.memory.merge(0, id, &half).unwrap();
        self.run(|left, rows| left.merge(rows, &half));
        assert_eq!(self.stored.ownership().map(|own| own.slots()), Some(slots));
        self.query(0, &request(Query::Digest));
    }

    fn load_memory(&mut self, bytes: &[u8]) {
        let mut loading = self.memory.begin_load(0);
        self.memory.load_part(&mut loading, bytes).unwrap();
        self.memory.finish_load(0, loading).unwrap();
    }
}
