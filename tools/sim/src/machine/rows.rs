//! The machine of all runs with key ranges: integers in the rows of the production `RowMachine`. Each row also
//! counts the writes to its key, and that count is its *version*. It replies like the key-value machine, so
//! one linearizability check serves both.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use logdrive::api::{DiskMachine, DiskResult};
use logdrive::kv::Reply;
use logdrive_catalog::WithCatalog;
use logdrive_rows::{Error, Machine, MemoryStore, RequestId, RowMachine, Rows, RowsMut, wire};
use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, Term};

use super::commands::HEADER;
use super::filler::fill;
use super::journal::{Journal, MAY_BE_CACHED, StoreFactory, lock, replayed, restarting_store_factory};
use super::keys::{KEYS, KeyAction, ordered_name};
use crate::plan::shape::Shape;

/// The query for a row's version. Any other is for its value.
const VERSION: &[u8] = b"version";

const SET: u8 = 0;
const INCREMENT: u8 = 1;
const DELETE: u8 = 2;

/// A term, and the group in which it has served a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fence {
    pub(crate) term: Term,
    pub(crate) group: GroupId,
}

/// What a command begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Write {
    /// Only its repetitions share it.
    pub(crate) number: u64,
    /// The machine only records it.
    pub(crate) fence: Option<Fence>,
}

impl Write {
    /// A command that leaves the value alone, and replies with the new version.
    pub(crate) fn command(self, key: u32, id: Option<RequestId>) -> Vec<u8> {
        let (term, group) = self.fence.map_or((0, 0), |fence| (fence.term.0, fence.group.0));
        let body = [self.number, term, group].map(u64::to_le_bytes);
        wire::encode_command(&ordered_name(key), 0, id, body.as_flattened())
    }

    /// With the bytes after it.
    pub(crate) fn decode(body: &[u8]) -> Option<(Write, &[u8])> {
        let mut reader = Reader::new(body);
        let [number, term, group] = reader.numbers(u64::from_le_bytes)?;
        let fence = (term > 0).then_some(Fence { term: Term(term), group: GroupId(group) });
        Some((Write { number, fence }, reader.rest()))
    }
}

/// Appends the command or query of the operation `number`. Padding may follow it.
pub(crate) fn encode(number: u64, key: u32, action: KeyAction, out: &mut Vec<u8>) {
    let (kind, operand) = match action {
        KeyAction::Set(value) => (SET, value as i64),
        KeyAction::Increment(by) => (INCREMENT, by),
        KeyAction::Delete => (DELETE, 0),
        KeyAction::Get => return out.extend(wire::encode_query(&ordered_name(key), 0, &[])),
    };
    out.extend(Write { number, fence: None }.command(key, None));
    out.extend([key as u8, kind].into_iter().chain(operand.to_le_bytes()));
}

/// The query for all rows of a range, from this key on.
pub(crate) fn scan_query(from: &[u8]) -> Vec<u8> {
    wire::encode_scan(from, None, u32::MAX, u32::MAX)
}

/// A bit for each key below the end of the range that has answered a [`scan_query`].
pub(crate) fn keys_below_end(reply: &[u8]) -> Result<u16, Error> {
    Ok(wire::decode_page(reply)?.next.map_or(u16::MAX, |end| (1 << end[0]) - 1))
}

pub(crate) fn version_query(key: u32) -> Vec<u8> {
    wire::encode_query(&ordered_name(key), 0, VERSION)
}

/// The same as a get that the core may cache. Only a local read may send it.
pub(crate) fn version_get(key: u32) -> Vec<u8> {
    [&wire::encode_get(&ordered_name(key)), MAY_BE_CACHED].concat()
}

/// The reply to a [`Write::command`], a [`version_query`] or a [`version_get`].
pub(crate) fn decode_version(reply: Vec<u8>) -> Result<usize, Error> {
    if reply.len() != 1 + size_of::<u64>() {
        return Ok(read_row(wire::decode_get(reply)?).0 as usize);
    }
    let version = Reader::new(&wire::decode_reply(reply)?).u64();
    version.map(|version| version as usize).ok_or_else(|| Error::rejected("the reply has no version"))
}

/// The version of each key; 0 if it has no row.
pub(crate) type Versions = [usize; KEYS];

/// What the machine has run, on any replica.
#[derive(Default)]
pub(crate) struct Executed {
    /// For each key, the write that first gave it each version, from 1.
    pub(crate) writes: [Vec<Write>; KEYS],
    /// The versions that a recovery or restore has left. The writes up to them are no longer checked.
    pub(crate) inherited: Versions,
    /// Set if a replica has given another write one of those versions, or has skipped a version.
    pub(crate) difference: Option<String>,
}

impl Executed {
    pub(crate) fn versions(&self) -> Versions {
        self.writes.each_ref().map(Vec::len)
    }

    pub(crate) fn continue_from(&mut self, versions: Versions) {
        for (writes, version) in self.writes.iter_mut().zip(versions) {
            writes.resize(version, Write { number: u64::MAX, fence: None });
        }
        (self.inherited, self.difference) = (versions, None);
    }

    fn record(&mut self, key: u8, before: usize, write: Write) {
        let writes = &mut self.writes[usize::from(key)];
        if before == writes.len() {
            writes.push(write);
        } else if before >= self.inherited[usize::from(key)] && writes.get(before) != Some(&write) {
            let first = writes.get(before);
            self.difference
                .get_or_insert(format!("after version {before} of key {key}: {first:?}, and {write:?}"));
        }
    }
}

#[derive(Default)]
pub(super) struct Registers {
    executed: Option<Arc<Mutex<Executed>>>,
    /// The bytes that follow each value, so that a load takes several commits.
    filler_bytes: u32,
}

/// The version and the value in a row.
fn read_row(row: Option<Vec<u8>>) -> (u64, Option<i64>) {
    let mut reader = Reader::new(row.as_deref().unwrap_or_default());
    (reader.u64().unwrap_or(0), reader.u64().map(u64::cast_signed))
}

impl Machine for Registers {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        let (write, action) = Write::decode(command).expect("`Write::command` wrote it");
        let ((before, mut value), mut reply) = (read_row(rows.get(key)?), Vec::new());
        if let Some(executed) = &self.executed {
            lock(executed).record(key[0], before as usize, write);
        }
        let mut row = (before + 1).to_le_bytes().to_vec();
        if let Some(&[_, kind, operand @ ..]) = action.first_chunk::<10>() {
            let operand = i64::from_le_bytes(operand);
            let sum = value.unwrap_or(0) + operand;
            let (after, answer) = match kind {
                SET => (Some(operand), Reply::Ok),
                INCREMENT => (Some(sum), Reply::Integer(sum)),
                _ => (None, Reply::Integer(value.is_some().into())),
            };
            answer.encode(&mut reply);
            value = after;
        } else {
            reply.clone_from(&row);
        }
        if let Some(value) = value {
            row.extend(value.to_le_bytes());
            fill(u64::from(key[0]) << 16 | before, 0..self.filler_bytes, &mut row);
        }
        rows.put(key, &row).map(|()| reply)
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        let ((version, value), mut reply) = (read_row(rows.get(key)?), Vec::new());
        match (query, value) {
            (VERSION, _) => reply.extend(version.to_le_bytes()),
            (_, Some(value)) => Reply::Value(value.to_string().as_bytes()).encode(&mut reply),
            (_, None) => Reply::Nil.encode(&mut reply),
        }
        Ok(reply)
    }
}

pub(super) type RegisterRows = RowMachine<Registers, MemoryStore>;

pub(super) fn empty_machine() -> RegisterRows {
    RowMachine::new(MemoryStore::default(), Registers::default())
}

/// After a restart, a node's machine knows only what its store has. With `--rows`, it records its writes in
/// `executed`. Otherwise each value carries an eighth of a snapshot's filler.
pub(crate) fn store_factory(shape: &Shape, executed: &Arc<Mutex<Executed>>) -> StoreFactory {
    let executed = shape.has_rows.then(|| Arc::clone(executed));
    let filler_bytes = if shape.has_rows { 0 } else { shape.filler_bytes / 8 };
    let machines = move || {
        let store = MemoryStore::default();
        let machine = |executed| RegisterRows::new(store.clone(), Registers { executed, filler_bytes });
        // The journal's calls are recorded already, or belong to a history that was given up.
        (machine(None), Some(machine(executed.clone())))
    };
    if !shape.has_catalog {
        return restarting_store_factory(machines);
    }
    restarting_store_factory(move || {
        let (replayed, restarted) = machines();
        (WithCatalog::new(replayed), restarted.map(WithCatalog::new))
    })
}

/// The rows of each whole range in a node's store, whatever its cores know of them. The node may be down.
pub(crate) fn stored_rows(journal: &Arc<Mutex<Journal>>) -> BTreeMap<GroupId, Versions> {
    let read = || -> DiskResult<_> {
        let (machine, mut all) = (replayed(WithCatalog::new(empty_machine()), journal)?, BTreeMap::new());
        for (&group, _) in lock(journal).groups.iter().filter(|(_, (_, digest))| digest.is_some()) {
            let (range, mut reply, mut versions) = (machine.open(group)?, Vec::new(), Versions::default());
            let Some(keys) = machine.key_range(&range) else { continue };
            machine.query(&range, &scan_query(keys.start()), &mut reply)?;
            // A range that was absorbed refuses the scan.
            for (key, row) in wire::decode_page(&reply).unwrap_or_default().rows {
                versions[usize::from(key[0])] = read_row(Some(row)).0 as usize;
            }
            all.insert(group, versions);
        }
        Ok(all)
    };
    read().expect("a store in memory takes the same calls again")
}

/// The rows in a snapshot file without compression. See `engine/formats/src/snapshot/FORMAT.md` and `engine/rows/src/snapshot.rs`.
pub(crate) fn rows_in_file(file: &[u8]) -> Option<Versions> {
    let (header, chunks) = file.split_at_checked(logdrive::snapshot::HEADER_BYTES)?;
    let chunk_bytes = Reader::new(&header[92..]).u32().filter(|bytes| *bytes > 0)?;
    let content =
        Vec::from_iter(chunks.chunks(chunk_bytes as usize).flat_map(|it| it.iter().skip(32).copied()));
    let sessions_bytes = Reader::new(&header[56..]).u64()? as usize;
    let mut state = Reader::new(content.get(sessions_bytes..)?.get(HEADER..)?.strip_prefix(b"LDRW\x01")?);
    let (_bounds, mut versions) = (state.prefixed()?, Versions::default());
    // The rows are in lane 0, which comes first.
    while state.u8()? == 0 {
        let (key, row) = (state.prefixed()?, state.prefixed()?);
        *versions.get_mut(usize::from(*key.first()?))? = Reader::new(row).u64()? as usize;
    }
    Some(versions)
}
