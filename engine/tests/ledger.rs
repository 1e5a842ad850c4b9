//! A state that uses every optional part of `GroupState`.

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{ApplyEntry, BadSnapshot, GroupState, ReadPolicy, Stamp};
use logdrive::runtime::GroupClient;

use crate::engine_client::later;

/// Rows with this key expire as many milliseconds after their write as their value says.
pub(crate) const BRIEF: u8 = 0;

/// A key, a value, and the term and time of their entry.
pub(crate) type Row = (u8, u32, u64, u64);

/// Rows in the order of their entries. A write replies with their number. A split at a key gives that key and all higher ones to the child.
#[derive(Default)]
pub(crate) struct Ledger {
    rows: Vec<Row>,
    child: Option<(u8, u64)>,
    stamp: Stamp,
}

pub(crate) fn row(key: u8, value: u32) -> Vec<u8> {
    [&[key], &value.to_le_bytes()[..]].concat()
}

/// All rows of the group that has `key`.
pub(crate) fn rows(client: &GroupClient, key: u8) -> Vec<Row> {
    let answer = block_on(client.read_by(ReadPolicy::Linearizable, vec![key], later())).unwrap();
    serde_json::from_slice(&answer.reply).unwrap()
}

impl GroupState for Ledger {
    const SPLITS: bool = true;
    const USES_TIME: bool = true;
    const FEEDS_REPLIES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let value = u32::from_le_bytes(entry.payload[1..5].try_into().unwrap());
        self.rows.push((entry.payload[0], value, self.stamp.term.0, self.stamp.time));
        reply.extend(self.rows.len().to_string().bytes());
    }

    fn query(&self, _request: &[u8], reply: &mut Vec<u8>) {
        serde_json::to_writer(reply, &self.rows).unwrap();
    }

    fn save(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &(&self.rows, self.child)).unwrap();
    }

    fn load(bytes: &[u8]) -> Result<Ledger, BadSnapshot> {
        let (rows, child) = serde_json::from_slice(bytes).unwrap();
        Ok(Ledger { rows, child, stamp: Stamp::default() })
    }

    fn advance(&mut self, stamp: Stamp) {
        self.stamp = stamp;
        self.rows.retain(|row| row.0 != BRIEF || stamp.time < row.3 + u64::from(row.1));
    }

    fn next_expiry(&self) -> Option<u64> {
        self.rows.iter().filter(|row| row.0 == BRIEF).map(|row| row.3 + u64::from(row.1)).min()
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<Ledger> {
        self.child = Some((argument[0], child.0));
        let rows = self.rows.extract_if(.., |row| row.0 >= argument[0]).collect();
        Some(Ledger { rows, ..Ledger::default() })
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.child.filter(|(first, _)| payload[0] >= *first).map(|(_, child)| GroupId(child))
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.entry_moved(request)
    }
}
