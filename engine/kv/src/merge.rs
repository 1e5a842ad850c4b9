//! Adding the keys of the upper neighbour, in memory or on disk.

use logdrive_api::{BadSnapshot, GroupClock};

use super::expiry::NEVER;
use super::load::KvLoading;
use super::object::{Object, Value};
use super::record::Record;
use super::slots::{Ownership, slot_of};
use super::table::Table;
use super::watches::Watches;

/// The state of a group that is absorbed, and what the absorbing group becomes.
pub(crate) struct Merge {
    right: Table,
    shift_ms: i64,
    own: Ownership,
    pub(crate) ownership: Ownership,
    pub(crate) clock: GroupClock,
}

impl Merge {
    /// Loads the snapshot `state`. It fails unless that has the slots that follow `own`.
    pub(crate) fn new(own: Option<Ownership>, clock: GroupClock, state: &[u8]) -> Result<Merge, BadSnapshot> {
        let mut loading = KvLoading::new();
        loading.push(state)?;
        let right = loading.finish()?;
        let Some((own, ownership)) = own.and_then(|own| Some((own, own.merged(right.ownership?)?))) else {
            let found = right.ownership.map_or(0, |other| other.slots().start.into());
            return Err(BadSnapshot::Malformed {
                at: 0,
                what: "slots that do not follow the group's own, from",
                found,
            });
        };
        let (clock, shift_ms) = clock.merged(right.group_clock());
        Ok(Merge { right, shift_ms, own, ownership, clock })
    }

    pub(crate) fn is_typed(&self) -> bool {
        self.right.is_typed()
    }

    /// The unexpired keys, with their deadlines and times on the new clock. A key that was written to the wrong group replaces nothing.
    pub(crate) fn records(&self) -> impl Iterator<Item = Record> {
        let wanted = self.right.iter().filter(|record| !self.own.slots().contains(&slot_of(record.key())));
        let shifted = wanted.cloned().map(|mut record| {
            if record.end() != NEVER && self.shift_ms != 0 {
                record.set_expiry(record.end().saturating_add_signed(self.shift_ms).min(NEVER - 1));
            }
            if self.shift_ms != 0
                && let Some(Object { value: Value::Stream(stream), .. }) = record.object_mut()
            {
                stream.shift_times(self.shift_ms);
            }
            record
        });
        shifted.filter(|record| record.is_live(self.clock.now()))
    }

    /// Adds the marks of the absorbed keys to those of the group's own.
    pub(crate) fn merge_watches(&self, watches: &mut Watches) {
        let own = self.own.slots();
        watches.retain(|slot| own.contains(&slot));
        watches.adopt(&self.right.watches, |slot| !own.contains(&slot), self.clock.now());
    }

    /// Live views of `table` do not see the new keys.
    pub(crate) fn apply_to(&self, table: &mut Table) {
        table.set_clock(self.clock);
        table.ownership = Some(self.ownership);
        if self.is_typed() {
            table.set_typed();
        }
        // Moving a key does not change it.
        let mut watches = std::mem::take(&mut table.watches);
        for record in self.records() {
            table.remove(record.key());
            table.insert_record(record);
        }
        self.merge_watches(&mut watches);
        table.watches = watches;
    }
}
