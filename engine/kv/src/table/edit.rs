//! Modifying collections.

use crate::expiry::NEVER;
use crate::object::{Kind, Object, Value};
use crate::order::{address, bucket_hash, hash_of, order};
use crate::record::Record;
use crate::reply::Failure;

use super::{Table, chunk_mut, place, save, seen};

impl Table {
    /// Runs `edit` on a key's collection, or on an empty one if the key is missing. `edit` returns its result
    /// and whether it changed anything; on error it must change nothing. A collection left empty is removed.
    pub(crate) fn edit<R>(
        &mut self,
        key: &[u8],
        kind: Kind,
        edit: impl FnOnce(&mut Value) -> Result<(R, bool), Failure>,
    ) -> Result<R, Failure> {
        let hash = hash_of(key);
        let place = place(address(hash), self.mask, self.chunks());
        let clock = self.clock;
        let found = chunk_mut(&mut self.first, &mut self.rest, place)
            .find_mut(bucket_hash(order(hash)), |record| record.key() == key)
            .filter(|record| record.is_live(clock));
        let Some(record) = found else {
            let mut value = Value::new(kind);
            let (result, _) = edit(&mut value)?;
            self.put(key, value);
            return Ok(result);
        };
        if record.object().is_none_or(|object| object.value.kind() != kind) {
            return Err(Failure::WrongType);
        }
        let bytes = record.len() as u64;
        if !self.views.is_empty() && seen(&self.views, record) {
            save(&self.views, record.clone());
            record.set_epoch(self.epoch);
        }
        let object = record.object_mut().expect("the key holds a collection");
        let packed = object.value.pack().bytes();
        self.copied += if self.is_long { packed as u64 } else { 0 };
        let outcome = edit(&mut object.value);
        if !self.is_draft {
            self.fullest.note(key, object.value.pack().bytes(), self.size_limit);
        }
        let (result, is_changed) = outcome?;
        if is_changed {
            object.changed = self.index;
            self.watches.on_change(hash);
        }
        let is_empty = object.value.is_empty();
        // Removing data takes time too.
        self.copied += packed.saturating_sub(object.value.pack().bytes()) as u64;
        self.bytes = self.bytes + record.len() as u64 - bytes;
        if is_empty {
            self.remove(key);
        }
        Ok(result)
    }

    /// Replaces a key's value with a collection and clears its expiry. An empty collection deletes the key.
    pub(crate) fn put(&mut self, key: &[u8], value: Value) {
        self.remove(key);
        self.charge(value.pack().bytes());
        if !value.is_empty() {
            self.insert_object(Object { key: key.into(), end: NEVER, changed: self.index, value });
        }
    }

    /// Adds a record from another table. A collection is shared; a string is copied.
    pub(crate) fn insert_copy(&mut self, record: &Record) {
        self.insert_record(record.clone());
    }

    /// Adds a key that the table does not have.
    pub(crate) fn insert_record(&mut self, mut record: Record) {
        let hash = hash_of(record.key());
        record.set_epoch(self.epoch);
        self.insert(hash, place(address(hash), self.mask, self.chunks()), record);
    }

    /// Adds a key that the table does not have.
    pub(crate) fn insert_object(&mut self, object: Object) {
        self.is_typed = true;
        let hash = hash_of(&object.key);
        let record = Record::with_object(object, self.epoch, order(hash));
        self.insert(hash, place(address(hash), self.mask, self.chunks()), record);
    }
}
