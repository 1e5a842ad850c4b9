//! A state that can be split.

use std::collections::BTreeMap;

use logdrive::api::{ApplyEntry, BadSnapshot, GroupState};
use logdrive_shard::GroupId;

/// Keys and values of one byte. A split at a key gives that key and all higher ones to the child.
#[derive(Default)]
pub(crate) struct Range {
    values: BTreeMap<u8, u8>,
    /// By first key.
    children: BTreeMap<u8, u64>,
}

impl GroupState for Range {
    const SPLITS: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, _reply: &mut Vec<u8>) {
        if let [key, value] = *entry.payload {
            self.values.insert(key, value);
        }
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        reply.extend(request.first().and_then(|key| self.values.get(key)));
    }

    fn save(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &(&self.values, &self.children)).expect("maps of numbers are valid JSON");
    }

    fn load(bytes: &[u8]) -> Result<Range, BadSnapshot> {
        let (values, children) = serde_json::from_slice(bytes)
            .map_err(|_| BadSnapshot::Truncated { bytes: bytes.len() as u64 })?;
        Ok(Range { values, children })
    }

    fn accepts_split(&self, argument: &[u8]) -> bool {
        argument.len() == 1 && self.entry_moved(argument).is_none()
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<Range> {
        let upper = Range { values: self.values.split_off(&argument[0]), children: self.children.clone() };
        self.children.insert(argument[0], child.0);
        Some(upper)
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.children.range(..=payload.first()?).next_back().map(|(_, child)| GroupId(*child))
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.entry_moved(request)
    }
}
