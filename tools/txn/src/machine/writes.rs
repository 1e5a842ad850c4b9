//! Commands on one key.

use logdrive_db::RowsMut;

use super::batch::{Batch, Step, malformed};
use super::metrics::Event;
use super::reads::{check, lock_below};
use crate::format::codec::Codec;
use crate::format::id::{Outcome, TransactionId};
use crate::format::keys::old_version;
use crate::format::requests::{Answer, OnKey};
use crate::format::rows::{
    Claim, HISTORY_BYTES_MAX, Head, History, LIFETIME_MS, Lock, Owner, VALUE_BYTES_MAX, Version, Write,
};

struct Key<'a, 'r> {
    batch: &'a mut Batch,
    rows: &'a mut RowsMut<'r>,
    row: &'a [u8],
    head: Head,
}

pub(super) fn apply(batch: &mut Batch, rows: &mut RowsMut<'_>, row: &[u8], action: OnKey) -> Step {
    let mut head: Head = batch.load(rows, row)?.unwrap_or_default();
    let had_claim = head.claim.take_if(|claim| claim.time_ms.abs_diff(rows.time()) >= LIFETIME_MS).is_some();
    let mut key = Key { batch, rows, row, head };
    match action {
        OnKey::Lock { write: Write::Put(value), .. } if value.len() > VALUE_BYTES_MAX => {
            Err(malformed().into())
        }
        OnKey::Lock { owner, write } => key.lock(owner, write),
        OnKey::Unlock { id, outcome } => key.unlock(id, outcome),
        OnKey::Claim { ticket } => key.claim(ticket),
        OnKey::Release { ticket } if key.release(ticket) || had_claim => key.save(),
        OnKey::Release { .. } => Ok(Answer::Done),
        OnKey::Prune => key.prune(had_claim),
        _ => Err(malformed().into()),
    }
}

impl Key<'_, '_> {
    fn lock(&mut self, owner: Owner, write: Write) -> Step {
        self.batch.check_floor(self.rows, owner.id.start)?;
        // This also refuses a late copy of a lock that has become a version.
        match (check(&self.head, owner.id, u64::MAX), self.claim_before(owner.ticket)) {
            (Answer::Done, _) if self.head.lock.is_some() => {}
            (Answer::Done, None) => self.batch.count(Event::Lock),
            (_, Some(refusal)) | (refusal, None) => return Ok(refusal),
        }
        let adds_row = self.head.is_full() && write != Write::Purge;
        let padding = vec![0; if adds_row { self.row.len() } else { 0 }];
        self.head.lock = Some(Lock { owner, time_ms: self.rows.time(), write, padding });
        self.release(owner.ticket);
        self.note_written(owner.id.start.saturating_add(1))?;
        self.save()
    }

    fn unlock(&mut self, id: TransactionId, outcome: Outcome) -> Step {
        let Some(lock) = self.head.lock.take_if(|lock| lock.owner.id == id) else { return Ok(Answer::Done) };
        self.batch.count(Event::Unlock);
        let (purges, value) = (lock.write == Write::Purge, lock.write.into_value());
        if let Outcome::Committed(number) = outcome
            && number > self.head.newest.number
            && (value.is_some() || self.head.newest.value.is_some())
        {
            let adds_row = self.head.is_full();
            let old = std::mem::replace(&mut self.head.newest, Version { number, value });
            if purges {
                self.trim(number, 0)?;
                self.trim_recent(number);
                self.head.floor = number;
            } else if old.number > 0 {
                old.put(&mut self.head.recent.bytes);
                self.batch.count(Event::VersionKept);
                if adds_row {
                    let history = std::mem::take(&mut self.head.recent);
                    let bytes = self.batch.store(self.rows, &old_version(self.row, number), &history)?;
                    self.head.history_bytes = self.head.history_bytes.saturating_add(bytes);
                    self.trim(number, HISTORY_BYTES_MAX)?;
                }
            }
            self.note_written(number)?;
        }
        self.save()
    }

    fn claim(&mut self, ticket: TransactionId) -> Step {
        if let Some(refusal) = self.claim_before(ticket) {
            return Ok(refusal);
        }
        self.head.claim = Some(Claim { ticket, time_ms: self.rows.time() });
        self.note_written(self.batch.floor(self.rows)?.max(ticket.start).saturating_add(1))?;
        self.save()
    }

    fn release(&mut self, ticket: TransactionId) -> bool {
        self.head.claim.take_if(|claim| claim.ticket == ticket).is_some()
    }

    fn claim_before(&self, ticket: TransactionId) -> Option<Answer> {
        self.head.claim.filter(|claim| claim.ticket < ticket).map(Answer::Claimed)
    }

    fn prune(&mut self, mut has_changed: bool) -> Step {
        let floor = self.batch.floor(self.rows)?;
        has_changed |= self.trim(floor, 0)? | self.trim_recent(floor);
        if self.head.newest.value.is_none() && (1..=floor).contains(&self.head.newest.number) {
            (self.head.newest, has_changed) = (Version::default(), true);
        }
        if self.head.claim.is_some() {
            self.note_written(floor.saturating_add(1))?;
        }
        if has_changed {
            self.save()?;
        }
        Ok(lock_below(&self.head, floor).unwrap_or(Answer::Done))
    }

    /// Removes the head's versions that were replaced up to `until`. Returns whether there were any.
    fn trim_recent(&mut self, until: u64) -> bool {
        let all = std::mem::take(&mut self.head.recent);
        let numbers = all.versions().map(|version| version.number).chain([self.head.newest.number]);
        for (version, replaced) in all.versions().zip(numbers.skip(1)) {
            match replaced <= until {
                true => self.batch.count(Event::VersionRemoved),
                false => version.put(&mut self.head.recent.bytes),
            }
        }
        self.head.recent != all
    }

    /// Removes rows of versions that were replaced up to `until`, oldest first, down to `kept_bytes`. Returns whether there were any.
    fn trim(&mut self, until: u64, kept_bytes: u64) -> Step<bool> {
        if self.head.history_bytes <= kept_bytes || until <= self.head.floor {
            return Ok(false);
        }
        let (from, last, mut removed) =
            (old_version(self.row, self.head.floor), old_version(self.row, until), Vec::new());
        for found in self.rows.range(&from[..]..=&last[..]) {
            let (row, value) = found?;
            self.batch.work_bytes += row.len() + value.len();
            let history = History::decode(&value).unwrap_or_default();
            history.versions().for_each(|_| self.batch.count(Event::VersionRemoved));
            self.head.history_bytes =
                self.head.history_bytes.saturating_sub((row.len() + value.len()) as u64);
            self.head.floor = row.last_chunk().copied().map_or(until, u64::from_be_bytes);
            removed.push(row);
            if self.head.history_bytes <= kept_bytes {
                break;
            }
        }
        for row in &removed {
            self.rows.delete(row)?;
        }
        Ok(!removed.is_empty())
    }

    fn note_written(&mut self, number: u64) -> Step<()> {
        Ok(self.rows.raise(self.batch.domain.written_slot(), number)?)
    }

    fn save(&mut self) -> Step {
        if self.head.newest.number == 0 && self.head.lock.is_none() && self.head.claim.is_none() {
            self.rows.delete(self.row)?;
        } else {
            self.batch.store(self.rows, self.row, &self.head)?;
        }
        Ok(Answer::Done)
    }
}
