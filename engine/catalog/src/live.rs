//! A catalog that goes on changing while snapshots of it are written. Freezing copies no groups: each view gets the old records of those
//! that change.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use crate::lock;
use crate::record::GroupRecord;
use crate::snapshot::{GROUPS_PER_FRAME, write_groups};
use crate::state::Catalog;

type Undo = Mutex<BTreeMap<u64, Option<GroupRecord>>>;

#[derive(Debug, Default)]
pub(crate) struct Live {
    catalog: Arc<Mutex<Catalog>>,
    views: Mutex<Vec<Weak<Undo>>>,
}

impl Live {
    pub(crate) fn new(catalog: Catalog) -> Live {
        Live { catalog: Arc::new(Mutex::new(catalog)), views: Mutex::default() }
    }

    pub(crate) fn get(&self) -> MutexGuard<'_, Catalog> {
        lock(&self.catalog)
    }

    /// Applies an entry, and calls `on_change` with each group that it has changed.
    pub(crate) fn apply(&self, payload: &[u8], mut on_change: impl FnMut(u64)) -> Vec<u8> {
        let mut catalog = self.get();
        let reply = catalog.apply(payload);
        let views: Vec<_> = lock(&self.views).iter().filter_map(Weak::upgrade).collect();
        for (group, before) in std::mem::take(&mut catalog.derived.replaced) {
            views.iter().for_each(|undo| _ = lock(undo).entry(group).or_insert_with(|| before.clone()));
            on_change(group);
        }
        reply
    }

    pub(crate) fn freeze(&self) -> View {
        let (catalog, mut views, undo) = (self.get(), lock(&self.views), Arc::default());
        let (ready, next) =
            if catalog.has_level_6() { (catalog.first_frame(), Some(0)) } else { (catalog.encode(), None) };
        views.retain(|view| view.strong_count() > 0);
        views.extend(next.map(|_| Arc::downgrade(&undo)));
        View { catalog: self.catalog.clone(), undo, ready, next }
    }
}

/// The pieces of what [`Catalog::encode`] gave when the view was taken.
#[derive(Debug)]
pub struct View {
    catalog: Arc<Mutex<Catalog>>,
    undo: Arc<Undo>,
    ready: Vec<u8>,
    /// The first group of the next frame.
    next: Option<u64>,
}

impl Iterator for View {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        if !self.ready.is_empty() {
            return Some(std::mem::take(&mut self.ready));
        }
        let first = self.next?;
        let catalog = lock(&self.catalog);
        let undo = lock(&self.undo);
        let unchanged = catalog.groups.range(first..).filter(|(group, _)| !undo.contains_key(group));
        let changed = undo.range(first..).filter_map(|(group, before)| Some((group, before.as_ref()?)));
        let both = unchanged.take(GROUPS_PER_FRAME).chain(changed.take(GROUPS_PER_FRAME));
        let mut groups: BTreeMap<u64, &GroupRecord> = both.map(|(group, record)| (*group, record)).collect();
        while groups.len() > GROUPS_PER_FRAME {
            groups.pop_last();
        }
        let mut out = Vec::new();
        write_groups(&groups, &mut out);
        self.next = groups.last_key_value().map(|(last, _)| last.saturating_add(1));
        Some(out)
    }
}

#[cfg(test)]
#[path = "live_tests.rs"]
mod tests;
