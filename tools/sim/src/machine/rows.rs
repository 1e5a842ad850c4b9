//! The machine of `--rows`: the integer keys as rows of the production `RowMachine`. Each row also counts the writes to its key, and
//! that count is its *version*.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use logdrive::api::{DiskMachine, DiskResult};
use logdrive_catalog::WithCatalog;
use logdrive_rows::{Error, Machine, MemoryStore, RequestId, RowMachine, Rows, RowsMut, wire};
use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, Term};

use super::journal::{Journal, StoreFactory, lock, replayed, restarting_store_factory};
use super::range::{self, KEYS, KeyAction, ordered_name};
use super::simulated::HEADER;

/// The query for a row's version. The empty one is for its value.
const VERSION: &[u8] = b"version";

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

/// Like [`range::encode`], for the operation `number`.
pub(crate) fn encode(number: u64, key: u32, action: KeyAction, out: &mut Vec<u8>) {
    if action == KeyAction::Get {
        return out.extend(wire::encode_query(&ordered_name(key), 0, &[]));
    }
    out.extend(Write { number, fence: None }.command(key, None));
    range::encode(key, action, out);
}

pub(crate) fn version_query(key: u32) -> Vec<u8> {
    wire::encode_query(&ordered_name(key), 0, VERSION)
}

/// The reply to a [`Write::command`] or a [`version_query`].
pub(crate) fn decode_version(reply: Vec<u8>) -> Result<usize, Error> {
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

struct Registers(Arc<Mutex<Executed>>);

/// The version and the value in a row.
fn read_row(row: Option<Vec<u8>>) -> (u64, Option<i64>) {
    let mut reader = Reader::new(row.as_deref().unwrap_or_default());
    (reader.u64().unwrap_or(0), reader.u64().map(u64::cast_signed))
}

impl Machine for Registers {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        let (write, action) = Write::decode(command).expect("`Write::command` wrote it");
        let ((before, mut value), mut reply) = (read_row(rows.get(key)?), Vec::new());
        lock(&self.0).record(key[0], before as usize, write);
        let mut row = (before + 1).to_le_bytes().to_vec();
        match action {
            [] => reply.clone_from(&row),
            _ => value = range::execute(value, action, &mut reply),
        }
        row.extend(value.into_iter().flat_map(i64::to_le_bytes));
        rows.put(key, &row).map(|()| reply)
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        let ((version, value), mut reply) = (read_row(rows.get(key)?), Vec::new());
        match query {
            VERSION => reply.extend(version.to_le_bytes()),
            _ => range::reply_with(value, &mut reply),
        }
        Ok(reply)
    }
}

/// After a restart, a node's machine knows only what its store has.
pub(crate) fn store_factory(executed: &Arc<Mutex<Executed>>) -> StoreFactory {
    let executed = Arc::clone(executed);
    restarting_store_factory(move || {
        let store = MemoryStore::default();
        // The journal's calls are recorded already, or belong to a history that was given up.
        (machine(store.clone(), Arc::default()), Some(machine(store, Arc::clone(&executed))))
    })
}

fn machine(
    store: MemoryStore,
    executed: Arc<Mutex<Executed>>,
) -> WithCatalog<RowMachine<Registers, MemoryStore>> {
    WithCatalog::new(RowMachine::new(store, Registers(executed)))
}

/// The rows of each whole range in a node's store, whatever its cores know of them. The node may be down.
pub(crate) fn stored_rows(journal: &Arc<Mutex<Journal>>) -> BTreeMap<GroupId, Versions> {
    let read = || -> DiskResult<_> {
        let (machine, mut all) =
            (replayed(machine(MemoryStore::default(), Arc::default()), journal)?, BTreeMap::new());
        for (&group, _) in lock(journal).groups.iter().filter(|(_, (_, digest))| digest.is_some()) {
            let (range, mut reply, mut versions) = (machine.open(group)?, Vec::new(), Versions::default());
            let Some(keys) = machine.key_range(&range) else { continue };
            machine.query(&range, &wire::encode_scan(keys.start(), None, u32::MAX, u32::MAX), &mut reply)?;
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
