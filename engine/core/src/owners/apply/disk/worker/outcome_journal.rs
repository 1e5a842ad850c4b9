//! The outcomes of a group's entries in the store: a record for each commit that has any, until the log is cut there.

use std::collections::VecDeque;

use logdrive_shard::LogIndex;

use super::batch::Batch;
use super::record::{Identity, OUTCOMES_AFTER, Record};
use crate::api::RecordWrite;
use crate::owners::machine::outcomes::GroupOutcomes;

#[derive(Default)]
pub(super) struct OutcomeJournal {
    /// The last index of each record, ascending.
    records: VecDeque<u64>,
    /// The store says from where on it has all outcomes.
    has_begun: bool,
}

impl OutcomeJournal {
    pub(super) fn of(record: &Record) -> OutcomeJournal {
        OutcomeJournal {
            records: record.outcomes.keys().copied().collect(),
            has_begun: record.parts.contains_key(&OUTCOMES_AFTER),
        }
    }

    /// `None` if the store has none, or they are damaged.
    pub(super) fn read(record: &Record) -> Option<GroupOutcomes> {
        let mut outcomes = GroupOutcomes::default();
        outcomes.extend(record.parts.get(&OUTCOMES_AFTER)?)?;
        record.outcomes.values().try_for_each(|bytes| outcomes.extend(bytes))?;
        Some(outcomes)
    }

    /// The writes for the encoded outcomes of a snapshot at `index`.
    pub(super) fn begin(&mut self, id: Identity, index: LogIndex, outcomes: &[u8]) -> [RecordWrite; 2] {
        (self.records, self.has_begun) = ([index.0].into(), true);
        [
            (id.key(OUTCOMES_AFTER), Some(0_u64.to_le_bytes().to_vec())),
            (id.outcomes_key(index.0), Some(outcomes.to_vec())),
        ]
    }

    /// Adds the writes for a settled batch that follows `applied`.
    pub(super) fn save(
        &mut self,
        id: Identity,
        applied: LogIndex,
        batch: &Batch,
        with_replies: bool,
        writes: &mut Vec<RecordWrite>,
    ) {
        if batch.outcomes_after.is_none() && !self.has_begun {
            return;
        }
        let mut known_after = (!std::mem::replace(&mut self.has_begun, true)).then_some(applied.0);
        while let Some(last) = self.records.pop_front_if(|last| Some(*last) <= batch.outcomes_after) {
            writes.push((id.outcomes_key(last), None));
            known_after = Some(last);
        }
        writes.extend(known_after.map(|index| (id.key(OUTCOMES_AFTER), Some(index.to_le_bytes().to_vec()))));
        let mut outcomes = GroupOutcomes::default();
        batch.outcomes(with_replies).for_each(|(index, reply)| outcomes.note(index, reply));
        if !outcomes.is_empty() {
            let (last, mut bytes) = (applied.0 + batch.kinds.len() as u64, Vec::new());
            outcomes.encode(0, &mut bytes);
            self.records.push_back(last);
            writes.push((id.outcomes_key(last), Some(bytes)));
        }
    }
}
