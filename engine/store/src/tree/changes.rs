//! The one way in which the tables change: a new list replaces the old one, atomically and durably.
//!
//! It waits for no reader. A table that leaves the list keeps its file while a view holds it, unless the space is needed.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::files::{ROWS, TEMPORARY};
use super::layers::{Layer, Tables};
use super::list::{self, List, TableId};
use super::lsm::{Table, TableFile};
use super::{DATABASE, Shared, now};
use crate::lock::lock;

/// How long a view may keep a table that has left the list: with little room, and with none.
const VIEW_LIFE: Duration = Duration::from_secs(3600);
const VIEW_LIFE_WHEN_SHORT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Changes {
    /// The number of the last list that may have become the current one.
    number: u64,
    /// The new tables of changes that failed at their last step. A start may need them, until a later change succeeds.
    in_doubt: Vec<Table>,
    retired: Vec<Retired>,
    /// Twice the life that was too short for a view. So a full node can send a range away at some attempt, even while it compacts.
    longer_life: Duration,
}

/// A table that has left the list.
struct Retired {
    since: Instant,
    life_when_short: Duration,
    file: Weak<TableFile>,
}

impl Shared {
    /// After an error, reads see no change.
    pub(super) fn change(&self, edit: impl FnOnce(&mut Vec<Layer>)) -> io::Result<()> {
        self.change_with(edit, List::switch)
    }

    /// Tests let `switch` fail.
    pub(super) fn change_with(
        &self,
        edit: impl FnOnce(&mut Vec<Layer>),
        switch: fn(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut changes = lock(&self.changes);
        let (old, keyspace) = (self.tables(), self.dir.join(DATABASE).join(ROWS));
        let (mut layers, number) = (old.layers.clone(), changes.number.max(old.number) + 1);
        edit(&mut layers);
        let new = Tables::new(number, layers);
        let is_sorted = |layer: &Layer| layer.tables.is_sorted_by(|a, b| a.last() < b.first());
        assert!(new.layers.iter().all(is_sorted), "the tables of a layer overlap in list {number}");
        let (added, mut removed) = (only_in(&new, &old), only_in(&old, &new));
        self.written.fetch_add(added.iter().map(Table::bytes).sum(), Relaxed);
        self.check_home()?;
        let layers = new.layers.iter().map(|layer| layer.tables.iter().map(Table::listed).collect());
        List { number, layers: layers.collect() }.prepare(&keyspace)?;
        let switched = switch(&keyspace);
        if switched.is_err() && keyspace.join(TEMPORARY).exists() {
            // Nothing was renamed. If each attempt kept its tables, they would fill the disk.
            return switched;
        }
        changes.number = number;
        added.iter().for_each(|table| table.set_kept(true));
        switched.inspect_err(|_| changes.in_doubt.extend(added))?;
        self.views.publish(new);
        removed.append(&mut changes.in_doubt);
        let life_when_short = changes.longer_life.clamp(VIEW_LIFE_WHEN_SHORT, VIEW_LIFE);
        for table in &removed {
            table.set_kept(false);
            changes.retired.push(Retired { since: now(), life_when_short, file: table.downgrade() });
            self.forget_damage(table);
        }
        // Deleting files may take long. The next start deletes what stays.
        drop(changes);
        (old.number..number).for_each(|older| drop(std::fs::remove_file(list::path(&keyspace, older))));
        self.update_pace();
        self.background.notify();
        Ok(())
    }

    /// Deletes the files that views have kept for too long. With room to spare there is no limit, or a long snapshot would never end.
    pub(super) fn expire_views(&self, now: Instant) {
        if !self.space.is_pressed() {
            lock(&self.changes).longer_life = Duration::ZERO;
        }
        let (is_short, is_roomy) = (self.space.is_short(), self.is_roomy());
        let is_exhausted = is_short && self.space.is_exhausted();
        self.revoke_retired(|it| match is_short {
            true if is_exhausted => it.since + VIEW_LIFE_WHEN_SHORT <= now,
            true => it.since + it.life_when_short <= now,
            false => !is_roomy && it.since + VIEW_LIFE <= now,
        });
    }

    fn revoke_retired(&self, is_due: impl Fn(&Retired) -> bool) {
        let (mut changes, mut files) = (lock(&self.changes), Vec::new());
        let Changes { retired, longer_life, .. } = &mut *changes;
        retired.retain(|it| it.file.strong_count() > 0);
        for due in retired.iter().filter(|it| is_due(it)) {
            *longer_life = (due.life_when_short * 2).max(*longer_life);
            files.extend(due.file.upgrade());
        }
        // Flushes must not wait while files are deleted.
        drop(changes);
        files.iter().filter(|_| self.check_home().is_ok()).for_each(|file| file.revoke());
    }

    /// A view that outlives the tree must not delete a file later, when another table may have its name.
    pub(super) fn expire_all_views(&self) {
        self.revoke_retired(|_| true);
    }
}

fn only_in(tables: &Tables, others: &Tables) -> Vec<Table> {
    let others: BTreeSet<TableId> = others.iter().map(Table::id).collect();
    tables.iter().filter(|table| !others.contains(&table.id())).cloned().collect()
}
