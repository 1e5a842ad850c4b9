//! Command execution.

use super::basic::{CommandView, Condition};
use super::codec::{AnyCommandView, allowance, is_correction, is_from_level_7, size_limit};
use super::decimal::{DECIMAL_BYTES_MAX, Decimal, Digits, decimal, integer};
use super::digest::mix;
use super::encoding::{Pairs, Strings};
use super::entry::transact;
use super::expiry::{ExpireIf, Expiry, NEVER};
use super::operations;
use super::record::KEY_BYTES_MAX;
use super::reply::{Failure, Reply};
use super::slots::Ownership;
use super::table::{Change, LiveValue, Table};
use super::watches::MARKS_MAX;

impl Table {
    /// Takes the limits of an entry, and advances the clock to its timestamp, or corrects it if that is the entry's purpose.
    #[inline]
    pub(super) fn begin_entry(&mut self, index: u64, time: u64, payload: &[u8]) {
        self.begin(index, allowance(payload).is_some());
        self.size_limit = size_limit(payload);
        self.searches_parts = !is_from_level_7(payload);
        let clock = self.group_clock();
        self.set_clock(if is_correction(payload) { clock.corrected(time) } else { clock.advanced(time) });
    }

    /// Executes any command except FLUSHALL and appends the reply.
    pub(super) fn execute(&mut self, command: AnyCommandView<'_>, reply: &mut Vec<u8>) {
        let answer = match command {
            AnyCommandView::Basic(CommandView::Set { key, value, condition, get }) => {
                return self.set((key, value), condition, get, Expiry::Never, reply);
            }
            AnyCommandView::SetFor { key, value, condition, get, expiry } => {
                return self.set((key, value), condition, get, expiry, reply);
            }
            AnyCommandView::GetExpire { key, expiry } => return self.get_expire(key, expiry, reply),
            AnyCommandView::GetDelete { key } => {
                return self.change(key, |before| {
                    let is_string = reply_previous(before, reply);
                    (if is_string { Change::Remove } else { Change::Nothing }, ())
                });
            }
            AnyCommandView::IncrementDecimal { key, by } => {
                let sum = &mut Vec::new();
                return self.increment_decimal(key, by, sum).encode(reply);
            }
            AnyCommandView::Basic(CommandView::Delete { keys }) => {
                Reply::Integer(keys.filter(|key| self.remove(key)).count() as i64)
            }
            AnyCommandView::Basic(CommandView::Increment { key, by }) => self.increment(key, by),
            AnyCommandView::Basic(CommandView::SetMany { pairs }) => self.set_many(pairs),
            AnyCommandView::SetManyIfAbsent { pairs } => {
                let is_free = pairs.clone().all(|(key, _)| self.find(key).is_none());
                if is_free {
                    self.set_many(pairs);
                }
                Reply::Integer(i64::from(is_free))
            }
            AnyCommandView::Expire { key, expiry, condition } => self.expire(key, expiry, condition),
            AnyCommandView::Append { key, value } => self.write(key, None, value),
            AnyCommandView::SetRange { key, offset, value } => self.write(key, Some(offset), value),
            AnyCommandView::Call { operation, arguments } => {
                return operations::execute(self, operation, &arguments.collect::<Vec<_>>(), reply);
            }
            AnyCommandView::Transaction { watched, steps } => {
                let Ok(()) = transact(self, watched, steps, reply);
                return;
            }
            AnyCommandView::Watch { keys } => return self.watch(keys, reply),
            AnyCommandView::Clear | AnyCommandView::Time => Reply::Ok,
        };
        answer.encode(reply);
    }

    fn watch(&mut self, keys: Strings<'_>, reply: &mut Vec<u8>) {
        let (count, clock) = (keys.clone().count(), self.clock());
        if count > MARKS_MAX {
            return Reply::Failed(Failure::EntryTooLarge).encode(reply);
        }
        // Marks move between groups, whose entries may have the same index.
        let stamp = mix(self.index() ^ mix(clock ^ self.ownership.map_or(0, Ownership::digest)));
        self.watches.drop_aged(count, clock);
        let mut versions = Vec::with_capacity(count * size_of::<u64>());
        for key in keys {
            let is_present = self.record(key).is_some();
            versions.extend(self.watches.watch(key, is_present, stamp, clock).to_le_bytes());
        }
        Reply::Value(&versions).encode(reply);
    }

    fn set(
        &mut self,
        (key, value): (&[u8], &[u8]),
        condition: Condition,
        get: bool,
        expiry: Expiry,
        reply: &mut Vec<u8>,
    ) {
        let (clock, expiry) = (self.clock(), expiry.on(self.group_clock()));
        let set = self.change(key, |before| {
            if get && !reply_previous(before, reply) {
                return (Change::Nothing, true);
            }
            let set = match condition {
                Condition::Always => true,
                Condition::IfAbsent => before.is_none(),
                Condition::IfPresent => before.is_some(),
            };
            let end = expiry.end(clock, before.map_or(NEVER, |before| before.end));
            let change = if end > clock { Change::Set(value, end) } else { Change::Remove };
            (if set { change } else { Change::Nothing }, set)
        });
        if !get {
            let outcome = if set { Reply::Ok } else { Reply::Nil };
            outcome.encode(reply);
        }
    }

    fn get_expire(&mut self, key: &[u8], expiry: Expiry, reply: &mut Vec<u8>) {
        let (clock, expiry) = (self.clock(), expiry.on(self.group_clock()));
        self.change(key, |before| {
            if !reply_previous(before, reply) {
                return (Change::Nothing, ());
            }
            let end = expiry.end(clock, before.map_or(NEVER, |before| before.end));
            (if end > clock { Change::Expire(end) } else { Change::Remove }, ())
        });
    }

    fn expire(&mut self, key: &[u8], expiry: Expiry, condition: ExpireIf) -> Reply<'static> {
        let (clock, expiry) = (self.clock(), expiry.on(self.group_clock()));
        self.change(key, |before| {
            let Some(LiveValue { end: before, .. }) = before else {
                return (Change::Nothing, Reply::Integer(0));
            };
            let end = expiry.end(clock, before);
            let has_effect = condition.allows(before, end) && (end, before) != (NEVER, NEVER);
            let change = match has_effect {
                false => Change::Nothing,
                true if end <= clock => Change::Remove,
                true => Change::Expire(end),
            };
            (change, Reply::Integer(i64::from(has_effect)))
        })
    }

    fn increment(&mut self, key: &[u8], by: i64) -> Reply<'static> {
        let digits = &mut Digits::default();
        self.change(key, move |before| {
            let end = before.map_or(NEVER, |before| before.end);
            let value = match before.map(|before| before.value.string()) {
                None => Some(0),
                Some(Ok(value)) => integer(value),
                Some(Err(failure)) => return (Change::Nothing, Reply::Failed(failure)),
            };
            let Some(value) = value else {
                return (Change::Nothing, Reply::Failed(Failure::NotAnInteger));
            };
            match value.checked_add(by) {
                Some(sum) => (Change::Set(decimal(sum, digits), end), Reply::Integer(sum)),
                None => (Change::Nothing, Reply::Failed(Failure::Overflow)),
            }
        })
    }

    fn increment_decimal<'s>(&mut self, key: &[u8], by: &[u8], sum: &'s mut Vec<u8>) -> Reply<'s> {
        let failed = |failure| (Change::Nothing, Reply::Failed(failure));
        self.change(key, |before| {
            let end = before.map_or(NEVER, |before| before.end);
            let parse =
                |text: &[u8]| if text.len() > DECIMAL_BYTES_MAX { None } else { Decimal::parse(text) };
            let before = match before.map(|before| before.value.string()) {
                None => Some(Decimal::ZERO),
                Some(Ok(value)) => parse(value),
                Some(Err(failure)) => return failed(failure),
            };
            let (Some(before), Some(by)) = (before, parse(by)) else {
                return failed(Failure::NotADecimal);
            };
            let Some(result) = before.add(by) else { return failed(Failure::DecimalOverflow) };
            result.write(sum);
            let sum: &'s [u8] = sum;
            (Change::Set(sum, end), Reply::Value(sum))
        })
    }

    fn set_many(&mut self, pairs: Pairs<'_>) -> Reply<'static> {
        for (key, value) in pairs {
            self.change(key, |_| (Change::Set(value, NEVER), ()));
        }
        Reply::Ok
    }

    /// Writes `part` into a value at offset `at`, or appends it if `at` is `None`.
    fn write(&mut self, key: &[u8], at: Option<u64>, part: &[u8]) -> Reply<'static> {
        self.change(key, |before| {
            let len = match before.map(|before| before.value.string()) {
                None => 0,
                Some(Ok(value)) => value.len(),
                Some(Err(failure)) => return (Change::Nothing, Reply::Failed(failure)),
            };
            if at.is_some() && part.is_empty() {
                return (Change::Nothing, Reply::Integer(len as i64));
            }
            let at = at.map_or(len, |at| usize::try_from(at).unwrap_or(usize::MAX));
            let end = at.saturating_add(part.len()).max(len);
            if end > len && end.saturating_add(key.len()) > KEY_BYTES_MAX {
                return (Change::Nothing, Reply::Failed(Failure::TooLarge));
            }
            (Change::Write(at, part), Reply::Integer(end as i64))
        })
    }
}

/// Replies with a key's old string value. For another type, replies with an error and returns false.
fn reply_previous(before: Option<LiveValue<'_>>, reply: &mut Vec<u8>) -> bool {
    let value = before.map(|before| before.value.string());
    match value {
        None => Reply::Nil.encode(reply),
        Some(Ok(value)) => Reply::Value(value).encode(reply),
        Some(Err(failure)) => Reply::Failed(failure).encode(reply),
    }
    !matches!(value, Some(Err(_)))
}
