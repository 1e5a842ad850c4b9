//! A machine, a store that counts and fails, and the calls that the engine would make.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use logdrive::api::{ApplyEntry, DiskFault, DiskMachine, DiskResult, RecordWrite, Replies};
use logdrive_rows::layout::{SPACES, SUMMARIES};
use logdrive_rows::{
    Commit, Error, Machine, MemoryStore, RangeHandle, RequestId, RowIter, RowMachine, Rows, RowsMut, Store,
    wire,
};
use logdrive_shard::{GroupId, LogIndex};

pub(super) type Reply = Result<Vec<u8>, Error>;
pub(super) type Row = (Vec<u8>, Vec<u8>);

/// A command's first byte says what it does. A partition ends with the first slash.
pub(super) struct Shop<const VERSION: u32 = 0>;

impl<const VERSION: u32> Machine for Shop<VERSION> {
    const VERSION: u32 = VERSION;

    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        match command {
            [b'=', value @ ..] => rows.put(key, value)?,
            b"-" => rows.delete(key)?,
            b"+" => {
                let longer = [rows.get(key)?.unwrap_or_default(), vec![b'+']].concat();
                return rows.put(key, &longer).map(|()| longer);
            }
            b"clear" => {
                for (key, _) in rows.range(..).collect::<Result<Vec<_>, _>>()? {
                    rows.delete(&key)?;
                }
            }
            b"reset" => rows.delete_range(..).and_then(|()| rows.put(key, b"reset"))?,
            [b'?', from @ ..] => _ = rows.range(from..).next().transpose()?,
            b"panic" => panic!("a bug in the machine"),
            b"swallow" => _ = rows.get(key),
            _ => return rows.put(key, b"undone").and(Err(Error::rejected("no such command"))),
        }
        Ok(Vec::new())
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Reply {
        Ok(if query == b"time" { rows.time().to_string().into() } else { rows.get(key)?.unwrap_or_default() })
    }

    /// Applies the command to each row.
    fn apply_span(&self, command: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        let found = rows.range_rev(..).collect::<Result<Vec<_>, _>>()?;
        assert!(found.iter().rev().eq(&rows.range(..).collect::<Result<Vec<_>, _>>()?));
        found.iter().try_fold(Vec::new(), |_, (key, _)| self.apply(key, command, rows))
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        key.iter().position(|byte| *byte == b'/').map_or(key, |at| &key[..=at])
    }

    fn may_grow(&self, command: &[u8]) -> bool {
        command != b"-"
    }

    fn is_costly(&self, command: &[u8]) -> bool {
        command == b"clear"
    }
}

/// A store in memory that counts what is done to the machine's rows and ids.
#[derive(Clone, Default)]
pub(super) struct Watched {
    pub(super) inner: MemoryStore,
    /// Its rows count only in estimates.
    pub(super) dead: MemoryStore,
    state: Arc<Mutex<Watch>>,
}

#[derive(Default)]
pub(super) struct Watch {
    pub(super) written: usize,
    pub(super) read: usize,
    pub(super) summaries: usize,
    is_synced: bool,
    /// The handovers that came right after a sync.
    pub(super) synced_handovers: usize,
    pub(super) is_full: bool,
    pub(super) lacks_views: bool,
    pub(super) refuses_large_records: bool,
    /// The written rows and ids, and all other writes.
    pub(super) written_bytes: usize,
    /// Strikes at the next handover.
    pub(super) fault: Option<Fault>,
    pub(super) struck: Option<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Commit,
    /// The recovery keeps the commit.
    Sync,
    /// The recovery loses it.
    LossySync,
}

impl Watched {
    pub(super) fn watch(&self) -> MutexGuard<'_, Watch> {
        self.state.lock().unwrap()
    }
}

impl Store for Watched {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        self.watch().read += usize::from(key[0] == SPACES);
        self.inner.get(key)
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        let (this, counts) = (self.clone(), keys.start[0] == SPACES);
        Ok(Box::new(self.inner.range(keys)?.inspect(move |_| this.watch().read += usize::from(counts))))
    }

    fn write(&self, commit: Commit<'_>) -> DiskResult<()> {
        let mut watch = self.watch();
        let is_large = |(_, value): &RecordWrite| value.as_ref().is_some_and(|it| it.len() > 64 << 10);
        if watch.refuses_large_records && commit.records.iter().any(is_large) {
            return Err(DiskFault::Full.into());
        }
        match watch.fault.take_if(|_| !commit.handover.is_empty()) {
            Some(Fault::Commit) => return Err(DiskFault::Full.into()),
            fault => watch.struck = watch.struck.or(fault),
        }
        watch.written += commit.rows.iter().filter(|(key, _)| key[0] == SPACES).count();
        let was_synced = std::mem::take(&mut watch.is_synced);
        watch.synced_handovers += usize::from(was_synced && !commit.handover.is_empty());
        watch.summaries += commit.rows.iter().filter(|(key, _)| key[0] == SUMMARIES).count();
        let bytes = |(key, value): &RecordWrite| key.len() + value.as_ref().map_or(0, Vec::len);
        watch.written_bytes += commit.rows.iter().chain(commit.records).map(bytes).sum::<usize>();
        self.inner.write(commit)
    }

    fn freeze(&self, keys: Range<Vec<u8>>) -> DiskResult<Arc<dyn logdrive_rows::Frozen>> {
        if self.watch().lacks_views { Err("no views".into()) } else { self.inner.freeze(keys) }
    }

    fn span_bytes(&self, keys: &Range<Vec<u8>>) -> Option<u64> {
        Some(self.inner.span_bytes(keys)? + self.dead.span_bytes(keys)?)
    }

    fn span_middle(&self, keys: &Range<Vec<u8>>) -> Option<Vec<u8>> {
        self.inner.span_middle(keys)
    }

    fn new_space(&self) -> DiskResult<u64> {
        self.inner.new_space()
    }

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<Row>> {
        self.inner.records(prefix)
    }

    fn sync(&self) -> DiskResult<()> {
        let mut watch = self.watch();
        watch.is_synced = true;
        if watch.struck.is_some() { Err(DiskFault::Full.into()) } else { self.inner.sync() }
    }

    fn recover(&self) -> DiskResult<()> {
        if self.watch().struck.take() == Some(Fault::LossySync) {
            self.inner.crash();
        }
        Ok(())
    }

    fn headroom_bytes(&self) -> u64 {
        if self.watch().is_full { 0 } else { u64::MAX }
    }
}

pub(super) struct Node<S, M = Shop> {
    pub(super) ranges: BTreeMap<u64, RangeHandle>,
    pub(super) machine: RowMachine<M, S>,
    /// For the next commit.
    pub(super) records: Vec<RecordWrite>,
    /// The last one used, in any range.
    pub(super) index: u64,
    pub(super) time: u64,
}

impl<S: Store> Node<S> {
    pub(super) fn new(store: S) -> Node<S> {
        Node::of(store, Shop)
    }
}

impl<S: Store, M: Machine> Node<S, M> {
    pub(super) fn of(store: S, machine: M) -> Node<S, M> {
        let machine = RowMachine::new(store, machine);
        Node { ranges: BTreeMap::new(), machine, records: Vec::new(), index: 0, time: 1_800_000_000_000 }
    }

    /// Opens a range if need be. An error drops its handle.
    pub(super) fn call<T>(
        &mut self,
        group: u64,
        work: impl FnOnce(&RowMachine<M, S>, &mut RangeHandle) -> DiskResult<T>,
    ) -> DiskResult<T> {
        let mut range = self.ranges.remove(&group).map_or_else(|| self.machine.open(GroupId(group)), Ok)?;
        let result = work(&self.machine, &mut range)?;
        self.machine.commit(&mut [&mut range], &std::mem::take(&mut self.records))?;
        self.ranges.insert(group, range);
        Ok(result)
    }

    pub(super) fn ask<T>(
        &mut self,
        group: u64,
        question: impl FnOnce(&RowMachine<M, S>, &RangeHandle) -> T,
    ) -> T {
        self.call(group, |machine, range| Ok(question(machine, range))).unwrap()
    }

    /// What a leader would append.
    pub(super) fn stamp(&mut self, mut payload: Vec<u8>) -> (u64, Vec<u8>) {
        if let Some(at) = self.machine.time_at(&payload) {
            payload[at..at + 8].copy_from_slice(&self.time.to_le_bytes());
        }
        self.index += 1;
        (self.index, payload)
    }

    pub(super) fn apply(&mut self, group: u64, entries: &[(u64, Vec<u8>)]) -> DiskResult<Replies> {
        let entries = entries.iter().map(|(index, payload)| ApplyEntry {
            slot: 0,
            group: GroupId(group),
            index: LogIndex(*index),
            payload,
        });
        let mut replies = Replies::default();
        self.call(group, |machine, range| machine.apply(range, &Vec::from_iter(entries), &mut replies))?;
        Ok(replies)
    }

    /// The reply, and whether a feed would deliver the entry.
    pub(super) fn propose(&mut self, group: u64, payload: Vec<u8>) -> (Vec<u8>, bool) {
        let entry = self.stamp(payload);
        let replies = self.apply(group, &[entry]).unwrap();
        (replies.get(0).to_vec(), replies.has_effect(0))
    }

    pub(super) fn write(&mut self, group: u64, key: &[u8], id: Option<RequestId>, command: &[u8]) -> Reply {
        wire::decode_reply(self.propose(group, wire::encode_command(key, 0, id, command)).0)
    }

    pub(super) fn query(&mut self, group: u64, request: &[u8]) -> DiskResult<Vec<u8>> {
        let (time, mut reply) = (self.time, Vec::new());
        self.call(group, |machine, range| machine.query_at(time, range, request, &mut reply)).map(|_| reply)
    }

    pub(super) fn get(&mut self, group: u64, key: &[u8]) -> DiskResult<Vec<u8>> {
        Ok(wire::decode_reply(self.query(group, &wire::encode_query(key, 0, b""))?)?)
    }

    /// The range that has a key, by way of its lower neighbours.
    pub(super) fn locate(&mut self, key: &[u8]) -> u64 {
        let (request, mut group) = (wire::encode_time_query(key), 1);
        while let Some(next) = self.ask(group, |machine, range| machine.query_moved(range, &request)) {
            group = next.0;
        }
        group
    }

    pub(super) fn scan(&mut self, from: &[u8], end: Option<&[u8]>, rows_max: u32) -> Vec<Row> {
        let (mut rows, mut next) = (Vec::new(), Some(from.to_vec()));
        while let Some(from) = next {
            let group = self.locate(&from);
            let reply = self.query(group, &wire::encode_scan(&from, end, rows_max, u32::MAX)).unwrap();
            let page = wire::decode_page(&reply).unwrap();
            assert!(page.rows.len() <= rows_max as usize);
            rows.extend(page.rows);
            next = page.next;
        }
        rows
    }

    pub(super) fn split(&mut self, parent: u64, child: u64, key: &[u8]) -> DiskResult<()> {
        let mut lower = self.ranges.remove(&parent).map_or_else(|| self.machine.open(GroupId(parent)), Ok)?;
        let mut upper = self.machine.open(GroupId(child))?;
        self.machine.fork(&lower, &mut upper, key)?;
        self.machine.split(&mut lower, GroupId(child), key)?;
        self.machine.commit(&mut [&mut lower, &mut upper], &std::mem::take(&mut self.records))?;
        self.ranges.extend([(parent, lower), (child, upper)]);
        self.index += 1;
        Ok(())
    }

    pub(super) fn snapshot(&mut self, group: u64) -> DiskResult<Vec<u8>> {
        Ok(self
            .call(group, |machine, range| machine.snapshot(range))?
            .collect::<DiskResult<Vec<_>>>()?
            .concat())
    }

    pub(super) fn absorb(&mut self, left: u64, right: u64, state: &[u8]) {
        self.call(left, |machine, range| {
            assert!(machine.accepts_merge(range, GroupId(right), state));
            machine.merge(range, GroupId(right), state)
        })
        .unwrap();
        self.index += 1;
    }

    pub(super) fn merge(&mut self, left: u64, right: u64) {
        let state = self.state_in_place(right).unwrap();
        self.absorb(left, right, &state);
        self.destroy(right);
    }

    pub(super) fn state_in_place(&mut self, group: u64) -> Option<Vec<u8>> {
        self.ask(group, |machine, range| machine.state_in_place(range)).unwrap()
    }

    pub(super) fn destroy(&mut self, group: u64) {
        self.ranges.remove(&group);
        self.machine.destroy(GroupId(group)).unwrap();
    }

    /// Passes some bytes of a snapshot to an empty range, in pieces.
    pub(super) fn load(&mut self, group: u64, bytes: &[u8], piece_bytes: usize) -> DiskResult<()> {
        let mut unused = Vec::new();
        for piece in bytes.chunks(piece_bytes) {
            unused.extend_from_slice(piece);
            self.call(group, |machine, range| {
                while let used @ 1.. = machine.load(range, &unused)? {
                    unused.drain(..used);
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    pub(super) fn install(&mut self, group: u64, state: &[u8]) -> DiskResult<()> {
        self.destroy(group);
        self.load(group, state, 100_000)?;
        self.call(group, |machine, range| machine.finish_load(range))
    }

    pub(super) fn tidy(&mut self, group: u64) {
        while self.ask(group, |machine, range| machine.needs_tidying(range)) {
            self.call(group, |machine, range| machine.tidy(range)).unwrap();
        }
    }

    pub(super) fn bytes(&mut self, group: u64) -> u64 {
        self.ask(group, |machine, range| machine.state_bytes(range))
    }

    /// The rows and ids in the store, whoever owns them.
    pub(super) fn stored_rows(&self) -> usize {
        self.machine.store().range(vec![SPACES]..vec![SPACES + 1]).unwrap().map(Result::unwrap).count()
    }
}
