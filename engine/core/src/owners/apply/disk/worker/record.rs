//! The engine's records in the store. `../FORMAT.md` has the layout.

use std::collections::BTreeMap;

use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, LogIndex, Membership, NodeId, SnapshotMeta, Term};

use super::store::DiskStore;
use crate::api::{DiskResult, RecordWrite};
use crate::ids::CoreId;

const VERSION: u64 = 1;
const HEAD: u8 = 0;
const CONFIGURATION: u8 = 1;
/// The session table. Its changes are in the parts after it.
pub(super) const SESSIONS: u8 = 2;
/// The index after which the store has all outcomes.
pub(super) const OUTCOMES_AFTER: u8 = 254;
/// The outcomes of one commit. Its last index follows in the key.
const OUTCOMES: u8 = 255;
pub(super) const DAMAGED: &str =
    "one of the engine's records is damaged: restore the store, or empty it if other nodes have its groups";

/// Whose records these are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner {
    pub(crate) cluster: u64,
    pub(crate) node: NodeId,
    pub(crate) core: CoreId,
    /// Tells apart nodes whose clusters have the same id: see [`DiskStore::set_id`].
    pub(crate) store_id: u64,
}

/// One life of a group on this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    pub(crate) owner: Owner,
    pub(crate) group: GroupId,
    pub(crate) life: u16,
}

/// What the store says about a group.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) life: u16,
    /// Where the data stands in the log; `None` if a start cannot build on it.
    pub(crate) base: Option<SnapshotMeta>,
    pub(super) index: LogIndex,
    pub(super) session_changes: u8,
    pub(super) parts: BTreeMap<u8, Vec<u8>>,
    /// By the last index of their commit.
    pub(super) outcomes: BTreeMap<u64, Vec<u8>>,
}

impl Owner {
    /// The records of all groups of the core, or of one.
    pub(crate) fn read(
        self,
        store: &DiskStore,
        group: Option<GroupId>,
    ) -> DiskResult<BTreeMap<GroupId, Record>> {
        let mut prefix = self.core.0.to_be_bytes().to_vec();
        prefix.extend(group.into_iter().flat_map(|group| group.0.to_be_bytes()));
        self.decode_all(store.machine().records(&prefix)?)
    }

    pub(super) fn decode_all(self, rows: Vec<(Vec<u8>, Vec<u8>)>) -> DiskResult<BTreeMap<GroupId, Record>> {
        let mut groups = BTreeMap::<_, (BTreeMap<_, _>, BTreeMap<_, _>)>::new();
        for (key, value) in rows {
            let (&[_, _, id @ .., part], index) = key.split_first_chunk::<11>().ok_or(DAMAGED)?;
            let (parts, outcomes) = groups.entry(GroupId(u64::from_be_bytes(id))).or_default();
            match (part, index) {
                (OUTCOMES, _) => {
                    outcomes.insert(u64::from_be_bytes(index.try_into().map_err(|_| DAMAGED)?), value)
                }
                (_, []) => parts.insert(part, value),
                _ => return Err(DAMAGED.into()),
            };
        }
        let decode = |(group, (parts, outcomes))| {
            Ok((group, self.decode(parts, outcomes).map_err(|why| format!("group {group}: {why}"))?))
        };
        groups.into_iter().map(decode).collect()
    }

    fn decode(self, parts: BTreeMap<u8, Vec<u8>>, outcomes: BTreeMap<u64, Vec<u8>>) -> DiskResult<Record> {
        let mut head = Reader::new(parts.get(&HEAD).ok_or(DAMAGED)?);
        let version = head.u64().ok_or(DAMAGED)?;
        if version != VERSION {
            return Err(format!("its record has version {version}, but this build reads {VERSION}: run the build that wrote it").into());
        }
        let [life, index, term, changes] = head.numbers(u64::from_le_bytes).ok_or(DAMAGED)?;
        let mut configuration = Reader::new(parts.get(&CONFIGURATION).ok_or(DAMAGED)?);
        let [cluster, node, membership_index] = configuration.numbers(u64::from_le_bytes).ok_or(DAMAGED)?;
        if (cluster, node) != (self.cluster, u64::from(self.node.0)) {
            return Err(format!("the store belongs to node {node} of cluster {cluster}: give this node its own store, or an empty one").into());
        }
        if head.u64().is_some_and(|id| ![0, id].contains(&self.store_id)) {
            return Err(format!("the store belongs to another data directory, which is also called node {node} of cluster {cluster}: give this node its own store, or an empty one").into());
        }
        let (index, term, membership_index) = (LogIndex(index), Term(term), LogIndex(membership_index));
        let base = match configuration.rest() {
            [] => None,
            bytes => {
                Some(SnapshotMeta { index, term, membership: Membership::decode(bytes)?, membership_index })
            }
        };
        let (life, session_changes) =
            u16::try_from(life).ok().zip(u8::try_from(changes).ok()).ok_or(DAMAGED)?;
        Ok(Record { life, base, index, session_changes, parts, outcomes })
    }
}

impl Identity {
    pub(super) fn key(self, part: u8) -> Vec<u8> {
        [&self.owner.core.0.to_be_bytes()[..], &self.group.0.to_be_bytes(), &[part]].concat()
    }

    pub(super) fn outcomes_key(self, index: u64) -> Vec<u8> {
        [&self.key(OUTCOMES)[..], &index.to_be_bytes()].concat()
    }

    /// The writes that put another life's record under this one.
    pub(super) fn copy_of(self, record: &Record) -> Vec<RecordWrite> {
        let term = record.base.as_ref().map_or(Term(0), |base| base.term);
        let parts = record
            .parts
            .iter()
            .filter(|(part, _)| **part != HEAD)
            .map(|(part, value)| (self.key(*part), value));
        let outcomes = record.outcomes.iter().map(|(last, value)| (self.outcomes_key(*last), value));
        let rows = parts.chain(outcomes).map(|(key, value)| (key, Some(value.clone())));
        rows.chain([self.head(record.index, term, record.session_changes)]).collect()
    }

    /// The writes that delete a record.
    pub(super) fn deletions(self, record: &Record) -> Vec<RecordWrite> {
        let parts = record.parts.keys().map(|part| self.key(*part));
        parts
            .chain(record.outcomes.keys().map(|last| self.outcomes_key(*last)))
            .map(|key| (key, None))
            .collect()
    }

    /// The start of all keys of the group on its core.
    pub(super) fn prefix(self) -> Vec<u8> {
        [&self.owner.core.0.to_be_bytes()[..], &self.group.0.to_be_bytes()].concat()
    }

    pub(super) fn head(self, index: LogIndex, term: Term, session_changes: u8) -> RecordWrite {
        let numbers =
            [VERSION, self.life.into(), index.0, term.0, session_changes.into(), self.owner.store_id];
        let len = numbers.len() - usize::from(self.owner.store_id == 0);
        (self.key(HEAD), Some(numbers.map(u64::to_le_bytes)[..len].concat()))
    }

    pub(super) fn configuration(self, index: LogIndex, membership: &[u8]) -> RecordWrite {
        let numbers = [self.owner.cluster, self.owner.node.0.into(), index.0].map(u64::to_le_bytes);
        (self.key(CONFIGURATION), Some([numbers.as_flattened(), membership].concat()))
    }

    /// Marks the group's data as incomplete.
    pub(super) fn marker(self) -> [RecordWrite; 2] {
        [self.head(LogIndex(0), Term(0), 0), self.configuration(LogIndex(0), &[])]
    }
}
