//! A stream with its consumer groups, as one pack whose items are sorted by name.
//!
//! ```text
//! item      name                                          value
//! header    0                                             last id, highest deleted id, entries added, entries, groups, next number
//! group     1, name                                       number, last delivered id, entries read or all ones, pending, consumers
//! consumer  2, group's number, name                       time seen, pending
//! owned     3, group's number, length (u16), consumer, id  time and count of deliveries
//! pending   4, group's number, id                         time and count of deliveries, consumer
//! entry     5, id                                         fields and values, packed as items
//! ```
//!
//! The tag is one byte, an id is two u64, and the other numbers are u64. All are big-endian. Times are readings of the group's clock.
//! Each pending entry also has an *owned* item, which lists it under its consumer.
//!
//! A stream that exists has a header, so its pack is not empty. The entries come last, where appending fills each part completely.

mod id;
mod records;

use std::collections::BTreeMap;

pub(super) use self::id::Id;
pub(super) use self::records::{Consumer, Delivery, Group, Header};
use super::pack::{Item, Pack, Place, Unpacked, put_item, unpack};

const HEADER: u8 = 0;
const GROUP: u8 = 1;
const CONSUMER: u8 = 2;
const OWNED: u8 = 3;
const PENDING: u8 = 4;
const ENTRY: u8 = 5;

/// The length of a tag and a group's number.
const PREFIX_BYTES: usize = 9;
const ID_BYTES: usize = 16;

/// The most that an item takes besides a name or the fields.
pub(super) const ITEM_BYTES_MAX: usize = 56;

/// The longest name of a group or a consumer.
pub(super) const NAME_BYTES_MAX: usize = 1 << 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Stream(pub(super) Pack);

#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) id: Id,
    /// The packed fields and values.
    pub(super) body: &'a [u8],
}

/// An entry that was delivered and is not acknowledged. It may have left the stream since.
#[derive(Clone, Copy)]
pub(super) struct Pending<'a> {
    pub(super) id: Id,
    pub(super) delivery: Delivery,
    pub(super) consumer: &'a [u8],
}

/// Changes to a group's pending entries: a delivery to one consumer, or `None` for a removal.
pub(super) type Changes = BTreeMap<Id, Option<Delivery>>;

impl<'a> Entry<'a> {
    fn of(item: Item<'a>) -> Entry<'a> {
        Entry { id: Id::at_end_of(item.name), body: item.value }
    }

    /// Packs fields, each with its value.
    pub(super) fn pack(pairs: &[[&[u8]; 2]]) -> Vec<u8> {
        let mut body =
            Vec::with_capacity(pairs.iter().map(|[field, value]| 4 + field.len() + value.len()).sum());
        pairs.iter().for_each(|[field, value]| put_item(&mut body, field, value));
        body
    }

    /// Each field, followed by its value.
    pub(super) fn texts(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.body;
        let pairs = std::iter::from_fn(move || {
            let Unpacked::Item(item, len) = unpack(rest) else { return None };
            rest = &rest[len..];
            Some([item.name, item.value])
        });
        pairs.flatten()
    }
}

impl<'a> Pending<'a> {
    /// The most that one takes if its consumer has this name.
    pub(super) fn bytes(consumer: &[u8]) -> usize {
        2 * (ITEM_BYTES_MAX + consumer.len())
    }

    fn of(item: Item<'a>) -> Pending<'a> {
        let consumer = item.value.get(Delivery::BYTES..).unwrap_or_default();
        Pending { id: Id::at_end_of(item.name), delivery: Delivery::decode(item.value), consumer }
    }
}

/// The header and the entries.
impl Stream {
    /// Whether an item from a snapshot has a valid form. `is_first` says whether it begins its stream.
    pub(super) fn accepts(item: Item<'_>, is_first: bool) -> bool {
        let (name, value) = (item.name.len(), item.value.len());
        match item.name.first() {
            Some(&HEADER) => is_first && name == 1 && value == Header::BYTES,
            _ if is_first => false,
            Some(&GROUP) => value == Group::BYTES,
            Some(&CONSUMER) => name >= PREFIX_BYTES && value == Consumer::BYTES,
            Some(&OWNED) => name >= PREFIX_BYTES + 2 + ID_BYTES && value == Delivery::BYTES,
            Some(&PENDING) => name == PREFIX_BYTES + ID_BYTES && value >= Delivery::BYTES,
            Some(&ENTRY) => name == 1 + ID_BYTES,
            _ => false,
        }
    }

    pub(super) fn exists(&self) -> bool {
        !self.0.is_empty()
    }

    /// The packed size of everything.
    pub(super) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    pub(super) fn header(&self) -> Header {
        Header::decode(self.0.get(0).map_or(&[], |item| item.value))
    }

    pub(super) fn set_header(&mut self, header: &Header) {
        self.put(&[HEADER], &header.encode());
    }

    pub(super) fn entry(&self, id: Id) -> Option<Entry<'_>> {
        self.get(&entry_name(id)).map(Entry::of)
    }

    /// The entries from `id` onwards.
    pub(super) fn entries_from(&self, id: Id) -> impl Iterator<Item = Entry<'_>> {
        self.0.iter_at(self.search(&entry_name(id)).0).map(Entry::of)
    }

    /// The entries up to `id`, last first.
    pub(super) fn entries_back_from(&self, id: Id) -> impl Iterator<Item = Entry<'_>> {
        let items = self.0.iter_before(self.behind(&entry_name(id)));
        items.take_while(|item| item.name.starts_with(&[ENTRY])).map(Entry::of)
    }

    /// How many entries come before `id`.
    pub(super) fn count_before(&self, id: Id) -> u64 {
        let position = |id| self.0.position(self.search(&entry_name(id)).0);
        (position(id) - position(Id::MIN)) as u64
    }

    /// How many entries come after `id`.
    pub(super) fn count_after(&self, id: Id) -> u64 {
        (self.0.len() - self.0.position(self.behind(&entry_name(id)))) as u64
    }

    /// Adds an entry whose id is above the last. Creates the stream if need be.
    pub(super) fn append(&mut self, entry: Entry<'_>) {
        let header = self.header();
        let (added, len) = (header.added.saturating_add(1), header.len + 1);
        self.set_header(&Header { last: entry.id, added, len, ..header });
        self.0.push_back([&entry_name(entry.id), &[]], entry.body);
    }

    /// Removes the oldest entries.
    pub(super) fn trim(&mut self, count: u64) {
        if count > 0 {
            let (header, first) = (self.header(), self.0.position(self.search(&[ENTRY]).0));
            self.0.remove_range(first..first + count as usize);
            self.set_header(&Header { len: header.len.saturating_sub(count), ..header });
        }
    }

    /// Removes entries by id, and returns how many existed.
    pub(super) fn delete(&mut self, ids: &[Id]) -> usize {
        let (mut header, mut deleted) = (self.header(), 0);
        for id in ids.iter().filter(|id| self.remove(&entry_name(**id))) {
            (header.deleted_max, header.len) = (header.deleted_max.max(*id), header.len.saturating_sub(1));
            deleted += 1;
        }
        if deleted > 0 {
            self.set_header(&header);
        }
        deleted
    }
}

/// The groups. A method that takes `&mut Group` leaves it to the caller to store that with [`Stream::set_group`].
impl Stream {
    pub(super) fn group(&self, name: &[u8]) -> Option<Group> {
        self.get(&[&[GROUP], name].concat()).map(|item| Group::decode(item.value))
    }

    /// All groups, by name.
    pub(super) fn groups(&self) -> impl Iterator<Item = (&[u8], Group)> {
        self.scan(vec![GROUP], &[]).map(|item| (&item.name[1..], Group::decode(item.value)))
    }

    pub(super) fn count_groups_and_consumers(&self) -> u64 {
        self.0.position(self.search(&[OWNED]).0).saturating_sub(1) as u64
    }

    pub(super) fn set_group(&mut self, name: &[u8], group: &Group) {
        self.put(&[&[GROUP], name].concat(), group.encode().as_flattened());
    }

    /// Adds a group that does not exist. Creates the stream if need be.
    pub(super) fn create_group(&mut self, name: &[u8], last: Id, read: Option<i64>) {
        let header = self.header();
        self.set_header(&Header { groups: header.groups + 1, next_group: header.next_group + 1, ..header });
        self.set_group(name, &Group { number: header.next_group, last, read, pending: 0, consumers: 0 });
    }

    pub(super) fn destroy_group(&mut self, name: &[u8], group: &Group) {
        let header = self.header();
        self.set_header(&Header { groups: header.groups.saturating_sub(1), ..header });
        self.remove(&[&[GROUP], name].concat());
        [CONSUMER, OWNED, PENDING].into_iter().for_each(|tag| self.remove_all(&name_in(group, tag, &[])));
    }

    pub(super) fn consumer(&self, group: &Group, name: &[u8]) -> Option<Consumer> {
        self.get(&name_in(group, CONSUMER, name)).map(|item| Consumer::decode(item.value))
    }

    /// A group's consumers, by name.
    pub(super) fn consumers(&self, group: &Group) -> impl Iterator<Item = (&[u8], Consumer)> {
        let items = self.scan(name_in(group, CONSUMER, &[]), &[]);
        items.map(|item| (&item.name[PREFIX_BYTES..], Consumer::decode(item.value)))
    }

    /// Records that a consumer is active, and creates it if need be.
    pub(super) fn see_consumer(&mut self, group: &mut Group, name: &[u8], now: u64) {
        let before = self.consumer(group, name);
        group.consumers += u64::from(before.is_none());
        self.set_consumer(group, name, Consumer { seen: now, pending: before.map_or(0, |it| it.pending) });
    }

    /// Removes a consumer that exists, with its pending entries. Returns their number.
    pub(super) fn delete_consumer(&mut self, group: &mut Group, name: &[u8]) -> usize {
        let ids: Vec<Id> = self.owned_from(group, name, Id::MIN).map(|pending| pending.id).collect();
        let prefix = name_in(group, PENDING, &[]);
        let is_gone = |item: Item<'_>| item.name.starts_with(&prefix) && Pending::of(item).consumer == name;
        // Rewrite each part once, however many of the entries it has.
        let mut done = 0;
        while let Some(id) = ids.get(done) {
            let (place, _) = self.search(&name_in(group, PENDING, &id.to_bytes()));
            done += self.0.remove_in_part(place, is_gone).max(1);
        }
        self.remove_all(&owned_name(group, name, &[]));
        self.remove(&name_in(group, CONSUMER, name));
        group.consumers = group.consumers.saturating_sub(1);
        group.pending = group.pending.saturating_sub(ids.len() as u64);
        ids.len()
    }

    pub(super) fn pending(&self, group: &Group, id: Id) -> Option<Pending<'_>> {
        self.get(&name_in(group, PENDING, &id.to_bytes())).map(Pending::of)
    }

    /// A group's pending entries from `id` onwards.
    pub(super) fn pending_from<'s>(
        &'s self,
        group: &Group,
        id: Id,
    ) -> impl Iterator<Item = Pending<'s>> + use<'s> {
        self.scan(name_in(group, PENDING, &[]), &id.to_bytes()).map(Pending::of)
    }

    pub(super) fn last_pending(&self, group: &Group) -> Option<Id> {
        let prefix = name_in(group, PENDING, &[]);
        let last = self.0.iter_before(self.behind(&prefix)).next()?;
        last.name.starts_with(&prefix).then(|| Id::at_end_of(last.name))
    }

    /// A consumer's pending entries from `id` onwards.
    pub(super) fn owned_from<'s>(
        &'s self,
        group: &Group,
        consumer: &'s [u8],
        id: Id,
    ) -> impl Iterator<Item = Pending<'s>> + use<'s> {
        let items = self.scan(owned_name(group, consumer, &[]), &id.to_bytes());
        items.map(move |item| Pending { consumer, ..Pending::of(item) })
    }

    /// Carries out changes to pending entries. The deliveries go to `consumer`, which must exist if there are any.
    pub(super) fn settle(&mut self, group: &mut Group, consumer: &[u8], changes: &Changes) {
        let (mut lost, mut gained) = (BTreeMap::<Vec<u8>, u64>::new(), 0);
        for (id, change) in changes {
            let (name, id) = (name_in(group, PENDING, &id.to_bytes()), &id.to_bytes());
            if let Some(owner) = self.get(&name).map(|item| Pending::of(item).consumer.to_vec()) {
                self.remove(&owned_name(group, &owner, id));
                *lost.entry(owner).or_default() += 1;
            }
            let Some(delivery) = change.map(|delivery| delivery.encode()) else {
                self.remove(&name);
                continue;
            };
            self.put(&name, &[delivery.as_flattened(), consumer].concat());
            self.put(&owned_name(group, consumer, id), delivery.as_flattened());
            gained += 1;
        }
        if gained > 0 {
            self.count_pending(group, consumer, gained);
        }
        lost.iter().for_each(|(owner, count)| self.count_pending(group, owner, -count.cast_signed()));
    }

    /// Moves the times of all consumers and deliveries, for a stream that passes to another group's clock.
    pub(super) fn shift_times(&mut self, shift_ms: i64) {
        let timed = self.0.iter_at(self.search(&[CONSUMER]).0).take_while(|item| item.name[0] <= PENDING);
        let timed: Vec<_> = timed.map(|item| (item.name.to_vec(), item.value.to_vec())).collect();
        for (name, mut value) in timed {
            let time = value.first_chunk_mut().expect("these items begin with a time");
            *time = u64::from_be_bytes(*time).saturating_add_signed(shift_ms).to_be_bytes();
            self.put(&name, &value);
        }
    }

    fn count_pending(&mut self, group: &mut Group, name: &[u8], more: i64) {
        group.pending = group.pending.saturating_add_signed(more);
        if let Some(before) = self.consumer(group, name) {
            let pending = before.pending.saturating_add_signed(more);
            self.set_consumer(group, name, Consumer { pending, ..before });
        }
    }

    fn set_consumer(&mut self, group: &Group, name: &[u8], consumer: Consumer) {
        self.put(&name_in(group, CONSUMER, name), consumer.encode().as_flattened());
    }
}

/// The pack as an ordered map.
impl Stream {
    fn search(&self, name: &[u8]) -> (Place, bool) {
        self.0.search(|other| other.cmp(name))
    }

    /// The place after all names that begin with `prefix`.
    fn behind(&self, prefix: &[u8]) -> Place {
        let order = |other: &[u8]| other[..other.len().min(prefix.len())].cmp(prefix);
        self.0.search(|other| order(other).then(std::cmp::Ordering::Less)).0
    }

    fn get(&self, name: &[u8]) -> Option<Item<'_>> {
        let (place, is_there) = self.search(name);
        self.0.item(place).filter(|_| is_there)
    }

    /// The items whose names begin with `prefix` and go on with at least `from`.
    fn scan<'s>(&'s self, prefix: Vec<u8>, from: &[u8]) -> impl Iterator<Item = Item<'s>> + use<'s> {
        let (place, _) = self.search(&[&prefix, from].concat());
        self.0.iter_at(place).take_while(move |item| item.name.starts_with(&prefix))
    }

    fn put(&mut self, name: &[u8], value: &[u8]) {
        match self.search(name) {
            (place, true) => self.0.replace(place, [name, &[]], value),
            (place, false) => self.0.insert(place, [name, &[]], value),
        }
    }

    fn remove(&mut self, name: &[u8]) -> bool {
        let (place, is_there) = self.search(name);
        if is_there {
            self.0.remove(place);
        }
        is_there
    }

    fn remove_all(&mut self, prefix: &[u8]) {
        let positions = self.0.position(self.search(prefix).0)..self.0.position(self.behind(prefix));
        if !positions.is_empty() {
            self.0.remove_range(positions);
        }
    }
}

fn entry_name(id: Id) -> [u8; 1 + ID_BYTES] {
    let mut name = [ENTRY; 1 + ID_BYTES];
    name[1..].copy_from_slice(&id.to_bytes());
    name
}

fn name_in(group: &Group, tag: u8, rest: &[u8]) -> Vec<u8> {
    [&[tag][..], &group.number.to_be_bytes(), rest].concat()
}

fn owned_name(group: &Group, consumer: &[u8], id: &[u8]) -> Vec<u8> {
    [&[OWNED][..], &group.number.to_be_bytes(), &(consumer.len() as u16).to_be_bytes(), consumer, id].concat()
}
