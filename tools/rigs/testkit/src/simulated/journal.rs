//! The state machine of the cluster.

use std::cell::Cell;
use std::sync::{Arc, Mutex};

use logdrive::api::{
    ApplyEntry, BadSnapshot, BytesLoading, BytesView, DigestScheme, Plan, Replies, Shortage, StateMachine,
};
use logdrive::core::{DiskFront, ErasedMachine};
use logdrive::kv::{AnyCommandView, KvMachine};
use logdrive_shard::GroupId;

use super::counting_machine::is_lost_on;

/// The payload or query that takes a helper thread.
const LONG_WORK: &[u8] = b"long work";

/// A state machine that records all entries, or only the most recent ones.
pub struct Journal {
    pub entries: Vec<Vec<(u64, Vec<u8>)>>,
    /// A payload that makes it corrupt its state and panic.
    pub panics_at: Option<Vec<u8>>,
    /// How many recent entries the state machine keeps per group.
    pub keeps: usize,
    pub is_broken: bool,
    /// How many snapshot loads should fail.
    pub refuses: Cell<u32>,
    /// The current and peak numbers of concurrent loads.
    pub loads: (u32, u32),
    /// How many entries the latest load has replaced.
    pub replaced: usize,
    /// Handles timestamped commands, and queries other than `all`. Snapshots do not include it.
    pub kv: KvMachine,
    /// The most reply bytes produced by one `apply`.
    pub reply_bytes_max: usize,
    /// What it reports. Only payloads that start with `+` may grow.
    pub shortage: Cell<Option<Shortage>>,
    /// What it reports as its memory overdraft.
    pub overdraft_permille: Cell<u32>,
    /// Counts towards the size of every state in memory.
    pub extra_bytes: Cell<u64>,
    /// Supports dynamic groups and splits. A payload or query that starts with `#` or `+#` has its key in the next byte. A split at a key
    /// moves that key and all higher ones, and leaves a marker at index 0: the key, then the child. A group absorbs only its latest
    /// child, or any group if it has none.
    pub is_dynamic: bool,
    /// Supports dynamic groups only.
    pub cannot_split: Cell<bool>,
    pub front: Option<DiskFront>,
    /// The task of the payload or query `long work` waits for this lock.
    pub gate: Arc<Mutex<()>>,
    /// The last entry that got a task.
    pub planned: Cell<u64>,
    /// Its node, for [`is_lost_on`], and its scheme.
    pub identity: (u32, DigestScheme),
    /// The feature level that the core has reported.
    pub level: u16,
}

impl Journal {
    /// Wraps the stand-in of a machine on disk, so that the tests find a journal in every core.
    pub fn around(front: DiskFront) -> ErasedMachine {
        ErasedMachine::new(Journal { front: Some(front), is_dynamic: true, ..Journal::default() })
    }

    fn long_work(&self) -> Plan {
        let gate = self.gate.clone();
        Plan::Aside(Box::new(move |reply| {
            drop(gate.lock());
            reply.extend_from_slice(b"done");
        }))
    }
}

impl Default for Journal {
    fn default() -> Journal {
        Journal {
            level: 0,
            entries: Vec::new(),
            panics_at: None,
            keeps: usize::MAX,
            is_broken: false,
            refuses: Cell::new(0),
            loads: (0, 0),
            replaced: 0,
            kv: KvMachine::new(),
            reply_bytes_max: 0,
            shortage: Cell::new(None),
            overdraft_permille: Cell::new(0),
            extra_bytes: Cell::new(0),
            is_dynamic: false,
            cannot_split: Cell::new(false),
            front: None,
            gate: Arc::default(),
            planned: Cell::new(0),
            identity: Default::default(),
        }
    }
}

impl StateMachine for Journal {
    type View = BytesView;
    type Loading = BytesLoading;

    fn open(&mut self, groups: &[GroupId]) {
        self.entries = groups.iter().map(|_| Vec::new()).collect();
        self.kv.open(groups);
    }

    fn supports_dynamic_groups(&self) -> bool {
        self.is_dynamic
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        self.entries.resize(self.entries.len().max(slot as usize + 1), Vec::new());
        assert!(self.entries[slot as usize].is_empty(), "group {group} gets a slot that is in use");
        self.kv.add_group(slot, group);
    }

    fn supports_splits(&self) -> bool {
        self.is_dynamic && !self.cannot_split.get()
    }

    fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
        matches!(*argument, [key] if self.entry_moved(slot, &[b'#', key]).is_none())
    }

    fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
        assert_ne!(self.panics_at.as_deref(), Some(argument), "a bug in splitting");
        let entries = &mut self.entries[slot as usize];
        let moved: Vec<_> = entries
            .iter()
            .filter(|entry| entry.0 == 0 || key_of(&entry.1) >= Some(argument[0]))
            .cloned()
            .collect();
        entries.retain(|entry| entry.0 == 0 || key_of(&entry.1) < Some(argument[0]));
        entries.insert(0, (0, [argument, &child.0.to_le_bytes()].concat()));
        Some(encode(&moved))
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        assert!(!self.is_dynamic || self.panics_at.as_deref() != Some(payload), "a bug in routing");
        let key = key_of(payload)?;
        let markers = self.entries[slot as usize].iter().take_while(|entry| entry.0 == 0);
        let (_, marker) = markers.filter(|marker| marker.1[0] <= key).last()?;
        Some(GroupId(u64::from_le_bytes(marker[1..].try_into().unwrap())))
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        self.entry_moved(slot, request)
    }

    fn supports_merges(&self) -> bool {
        self.supports_splits()
    }

    fn accepts_merge(&self, slot: u32, right: GroupId, _state: &[u8]) -> bool {
        let latest = self.entries[slot as usize].first().filter(|entry| entry.0 == 0);
        latest.is_none_or(|marker| marker.1[1..] == right.0.to_le_bytes())
    }

    fn merge(&mut self, slot: u32, _right: GroupId, state: &[u8]) -> Result<(), BadSnapshot> {
        let entries = &mut self.entries[slot as usize];
        entries.retain(|entry| entry.0 > 0);
        entries.extend(decode(state)?);
        entries.sort_by_key(|entry| entry.0);
        Ok(())
    }

    fn forget(&mut self, slot: u32) {
        self.entries[slot as usize].clear();
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        assert!(!self.is_broken, "a state machine that panicked is used again");
        for entry in entries {
            if self.panics_at.as_deref() == Some(entry.payload) {
                self.is_broken = true;
                self.entries.reverse();
                panic!("a bug with {}", String::from_utf8_lossy(entry.payload));
            }
            let journal = &mut self.entries[entry.slot as usize];
            assert!(journal.last().is_none_or(|last| last.0 < entry.index.0), "entries come in order");
            if !is_lost_on(entry.payload, self.identity.0) {
                journal.push((entry.index.0, entry.payload.to_vec()));
            }
            if journal.len() > self.keeps {
                journal.remove(0);
            }
            match self.time_at(entry.payload) {
                Some(_) => self.kv.apply(&[*entry], replies),
                None => replies.push(entry.payload),
            }
        }
        let bytes = (0..replies.len()).map(|n| replies.get(n).len()).sum();
        self.reply_bytes_max = self.reply_bytes_max.max(bytes);
    }

    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        Some(|payload| {
            let kv = KvMachine::new();
            let is_command = kv.time_at(payload).is_some() && AnyCommandView::decode(payload).is_ok();
            is_command && kv.costly().is_some_and(|is_costly| is_costly(payload)) || payload == LONG_WORK
        })
    }

    fn plan_entry(&self, entry: &ApplyEntry<'_>, can_wait: bool) -> Plan {
        match entry.payload {
            LONG_WORK if can_wait => Plan::Later,
            LONG_WORK if self.planned.replace(entry.index.0) != entry.index.0 => self.long_work(),
            _ => Plan::Now(0),
        }
    }

    fn query_cost(&self, request: &[u8]) -> u64 {
        u64::from(request == LONG_WORK)
    }

    fn plan_query(&self, _time: u64, _slot: u32, _request: &[u8], _can_wait: bool) -> Plan {
        self.long_work()
    }

    /// Ignores `request`, and replies with the number of payloads applied and the last one.
    fn query(&self, slot: u32, _request: &[u8], reply: &mut Vec<u8>) {
        let journal = &self.entries[slot as usize];
        reply.extend_from_slice(&(journal.len() as u64).to_le_bytes());
        reply.extend_from_slice(journal.last().map_or(&[][..], |last| &last.1));
    }

    fn query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
        if self.is_dynamic && key_of(request).is_some() {
            let writes = self.entries[slot as usize]
                .iter()
                .filter(|entry| entry.0 > 0 && key_of(&entry.1) == key_of(request));
            reply.extend((writes.count() as u64).to_le_bytes());
            return false;
        }
        if request == b"all" {
            self.query(slot, request, reply);
            return false;
        }
        self.kv.query_at(time, slot, request, reply)
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        if let Some(front) = &self.front {
            return front.time_at(payload);
        }
        self.kv.time_at(payload).filter(|_| AnyCommandView::decode(payload).is_ok())
    }

    fn time_entry(&self) -> &[u8] {
        if let Some(front) = &self.front {
            return front.time_entry();
        }
        self.kv.time_entry()
    }

    fn set_level(&mut self, level: u16) {
        self.level = level;
    }

    fn correction_entry(&self) -> &[u8] {
        self.front.as_ref().map_or(self.kv.correction_entry(), DiskFront::correction_entry)
    }

    fn applied_time(&self, slot: u32) -> u64 {
        self.front.as_ref().map_or(self.kv.applied_time(slot), |front| front.applied_time(slot))
    }

    fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        if let Some(front) = &self.front {
            return front.next_end(behind);
        }
        self.kv.next_end(behind)
    }

    fn reads_time(&self) -> bool {
        self.front.as_ref().is_some_and(DiskFront::reads_time)
    }

    fn state_bytes(&self, slot: u32) -> u64 {
        let grown =
            self.entries.get(slot as usize).into_iter().flatten().filter(|entry| self.may_grow(&entry.1));
        let own = || grown.map(|entry| entry.1.len() as u64).sum::<u64>() + self.extra_bytes.get();
        self.front.as_ref().map_or_else(own, |front| front.state_bytes(slot))
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        payload.starts_with(b"+")
    }

    fn memory_overdraft_permille(&self) -> u32 {
        self.overdraft_permille.get()
    }

    fn shortage(&self) -> Option<Shortage> {
        self.shortage.get()
    }

    fn tidy(&mut self) -> bool {
        self.kv.tidy()
    }

    fn digest(&self, slot: u32) -> u64 {
        self.entries[slot as usize].iter().fold(0, |digest, (index, payload)| {
            payload
                .iter()
                .fold(digest ^ index, |d, &byte| (d ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
        })
    }

    fn digest_scheme(&self, _slot: u32) -> DigestScheme {
        self.identity.1
    }

    fn freeze(&mut self, slot: u32) -> BytesView {
        BytesView::new(encode(&self.entries[slot as usize]))
    }

    fn write_view(&self, view: &mut BytesView, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        view.write(bytes_max, out)
    }

    fn release(&mut self, _view: BytesView) {}

    fn begin_load(&mut self, _slot: u32) -> BytesLoading {
        let (now, most) = self.loads;
        self.loads = (now + 1, most.max(now + 1));
        BytesLoading::new(64 << 20)
    }

    fn load_part(&mut self, loading: &mut BytesLoading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        if self.front.is_some() { Ok(()) } else { loading.push(bytes) }
    }

    fn finish_load(&mut self, slot: u32, loading: BytesLoading) -> Result<(), BadSnapshot> {
        self.loads.0 -= 1;
        let bytes = loading.bytes();
        if let Some(left) = self.refuses.get().checked_sub(1) {
            self.refuses.set(left);
            return Err(BadSnapshot::Truncated { bytes: bytes.len() as u64 });
        }
        let entries = decode(bytes)?;
        self.replaced = std::mem::replace(&mut self.entries[slot as usize], entries).len();
        Ok(())
    }
}

fn key_of(bytes: &[u8]) -> Option<u8> {
    bytes.strip_prefix(b"#").or(bytes.strip_prefix(b"+#"))?.first().copied()
}

fn encode(entries: &[(u64, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (index, payload) in entries {
        bytes.extend_from_slice(&index.to_le_bytes());
        bytes.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        bytes.extend_from_slice(payload);
    }
    bytes
}

fn decode(bytes: &[u8]) -> Result<Vec<(u64, Vec<u8>)>, BadSnapshot> {
    let truncated = || BadSnapshot::Truncated { bytes: bytes.len() as u64 };
    let (mut entries, mut rest) = (Vec::new(), bytes);
    while !rest.is_empty() {
        let (index, after) = rest.split_first_chunk().ok_or_else(truncated)?;
        let (len, after) = after.split_first_chunk().ok_or_else(truncated)?;
        let len = u32::from_le_bytes(*len) as usize;
        let (payload, after) = after.split_at_checked(len).ok_or_else(truncated)?;
        entries.push((u64::from_le_bytes(*index), payload.to_vec()));
        rest = after;
    }
    Ok(entries)
}
