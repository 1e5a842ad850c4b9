//! Views of the groups by key and by node, so that no look-up and no plan visits all of them. They are derived, and never stored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::OnceLock;

use logdrive_shard::VOTERS_MAX;

use crate::CATALOG_GROUPS;
use crate::journal::Journal;
use crate::keys::{Key, Keys};
use crate::record::GroupRecord;

/// The most gaps that are listed.
const GAPS_MAX: usize = 8;

/// What a catalog keeps beside its state. It plays no part in comparisons.
#[derive(Clone, Default)]
pub(crate) struct Derived {
    /// Built when first needed.
    pub(crate) index: OnceLock<Index>,
    /// Begun when the service first asks for changes.
    pub(crate) journal: OnceLock<Journal>,
    /// The groups that the last command changed, each with its record before that.
    pub(crate) replaced: Vec<(u64, Option<GroupRecord>)>,
}

impl PartialEq for Derived {
    fn eq(&self, _: &Derived) -> bool {
        true
    }
}

impl Eq for Derived {}

impl std::fmt::Debug for Derived {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

#[derive(Clone, Default)]
pub(crate) struct Index {
    /// The group that begins at each key.
    pub(crate) starts: BTreeMap<Key, u64>,
    /// How many more groups begin than end at a key, unless that is 0. So neighbours that meet leave nothing here.
    edges: BTreeMap<Key, i64>,
    pub(crate) nodes: BTreeMap<u32, Share>,
    /// How many groups have each number of voters.
    pub(crate) voter_counts: [u64; VOTERS_MAX + 1],
    /// Of one replica of each group.
    pub(crate) bytes: u64,
}

/// What one node has.
#[derive(Clone, Default)]
pub(crate) struct Share {
    /// Its replicas, by size.
    pub(crate) bytes: Ranking,
    /// The groups that it leads, by load.
    pub(crate) load: Ranking,
    /// How many of its replicas do not vote.
    pub(crate) copies: u64,
}

/// Groups in the order of a figure.
#[derive(Clone, Default)]
pub(crate) struct Ranking {
    pub(crate) groups: BTreeSet<(u64, u64)>,
    pub(crate) total: u64,
}

impl Ranking {
    fn count(&mut self, figure: u64, group: u64, is_added: bool) {
        if is_added && self.groups.insert((figure, group)) {
            self.total = self.total.wrapping_add(figure);
        } else if !is_added && self.groups.remove(&(figure, group)) {
            self.total = self.total.wrapping_sub(figure);
        }
    }
}

impl Index {
    pub(crate) fn of(groups: &BTreeMap<u64, GroupRecord>) -> Index {
        let mut index = Index::default();
        groups.iter().for_each(|(group, record)| index.count(*group, record, true));
        index
    }

    /// Adds a record, or takes it out again.
    pub(crate) fn count(&mut self, group: u64, record: &GroupRecord, is_added: bool) {
        if group >= CATALOG_GROUPS.start {
            return;
        }
        let adjust = |sum: u64, part| if is_added { sum.wrapping_add(part) } else { sum.wrapping_sub(part) };
        if let Some(keys) = record.range() {
            let step = if is_added { 1 } else { -1 };
            self.add_edge(&keys.start, step);
            keys.end.iter().for_each(|end| self.add_edge(end, -step));
            if is_added {
                self.starts.insert(keys.start.clone(), group);
            } else if self.starts.get(&keys.start) == Some(&group) {
                self.starts.remove(&keys.start);
            }
        }
        if let Some(count) = self.voter_counts.get_mut(record.voters.len()) {
            *count = adjust(*count, 1);
        }
        self.bytes = adjust(self.bytes, record.bytes());
        for node in record.members() {
            let share = self.nodes.entry(node).or_default();
            share.bytes.count(record.bytes(), group, is_added);
            share.copies = adjust(share.copies, (!record.voters.contains(&node)).into());
        }
        if let Some(node) = record.leader() {
            self.nodes.entry(node).or_default().load.count(record.load(), group, is_added);
        }
    }

    fn add_edge(&mut self, key: &Key, step: i64) {
        let sum = self.edges.remove(key).unwrap_or(0) + step;
        self.edges.extend((sum != 0).then(|| (key.clone(), sum)));
    }

    /// The first few spans of keys that no group has.
    pub(crate) fn gaps(&self) -> Vec<Keys> {
        let (mut gaps, mut owners, mut start) = (Vec::new(), 0, &Key::default());
        for (key, step) in &self.edges {
            gaps.extend(
                (owners == 0 && start < key).then(|| Keys { start: start.clone(), end: Some(key.clone()) }),
            );
            if gaps.len() == GAPS_MAX {
                return gaps;
            }
            (owners, start) = (owners + step, key);
        }
        gaps.extend((owners == 0).then(|| Keys { start: start.clone(), end: None }));
        gaps
    }

    /// The last group that begins within `bound`.
    pub(crate) fn last_within(&self, bound: Bound<&[u8]>) -> Option<(&Key, u64)> {
        self.starts.range::<[u8], _>((Bound::Unbounded, bound)).next_back().map(|(key, group)| (key, *group))
    }
}
