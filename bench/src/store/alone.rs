//! The tutorial's database without Raft: one range, which gets the calls that the engine would make.

use logdrive::api::{ApplyEntry, DiskMachine, Replies};
use logdrive::{GroupId, LogIndex};
use logdrive_rows::{RangeHandle, wire};
use logdrive_store::{Options, OrderedStore};

use super::phases::{OrderedRows, Result, Row};
use crate::ycsb::shelf::Shelf;

const GROUP: GroupId = GroupId(1);

pub(super) struct Alone {
    range: RangeHandle,
    store: OrderedStore<Shelf>,
    index: u64,
}

impl Alone {
    fn query(&self, request: &[u8]) -> Result<Vec<u8>> {
        let mut reply = Vec::new();
        self.store.query(&self.range, request, &mut reply).map(|()| reply)
    }
}

impl OrderedRows for Alone {
    fn open(directory: &str, memory_bytes: u64) -> Result<Alone> {
        let mut options = Options::new(std::path::absolute(directory)?);
        options.memory_bytes = memory_bytes;
        let store = OrderedStore::new(options, Shelf);
        store.set_level(logdrive::node::LEVEL_MAX);
        Ok(Alone { range: store.open(GROUP)?, store, index: 1 })
    }

    fn write(&mut self, rows: Vec<Row>, is_load: bool) -> Result<()> {
        let put = |(key, value): &Row| wire::encode_command(key, 0, None, &[b"put ", &value[..]].concat());
        let payloads = if is_load { vec![wire::encode_load(&rows)] } else { rows.iter().map(put).collect() };
        let entries = Vec::from_iter((self.index..).zip(&payloads).map(|(index, payload)| ApplyEntry {
            slot: 0,
            group: GROUP,
            index: LogIndex(index),
            payload,
        }));
        self.index += entries.len() as u64;
        self.store.apply(&mut self.range, &entries, &mut Replies::default())?;
        self.store.commit(&mut [&mut self.range], &[])
    }

    fn sync(&mut self) -> Result<()> {
        self.store.sync()
    }

    fn get(&mut self, key: &[u8]) -> Result<Vec<u8>> {
        Ok(wire::decode_reply(self.query(&wire::encode_query(key, 0, b""))?).unwrap_or_default())
    }

    fn scan(&mut self, from: &[u8], limit: usize) -> Result<Vec<Row>> {
        Ok(wire::decode_page(&self.query(&wire::encode_scan(from, None, limit as u32, 1 << 20))?)?.rows)
    }
}
