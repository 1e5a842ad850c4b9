//! Queries about keys.

use std::ops::Bound;

use logdrive_db::{Error, Rows};

use super::batch::{Batch, Step, Stop, malformed};
use crate::format::id::{Outcome, TransactionId};
use crate::format::keys::{Span, after, head_of, key_of, old_version};
use crate::format::requests::{Answer, Filter, OnKey, Page, Scan};
use crate::format::rows::{Head, History, Version};

/// A page ends after looking at this much, whatever it has found.
const PAGE_KEYS_MAX: usize = 1_024;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// A scan steps over this many old versions of a key, and then seeks.
const SKIPS_MAX: usize = 16;

type Row = (Vec<u8>, Vec<u8>);

pub(super) fn query(batch: &mut Batch, rows: &Rows<'_>, row: &[u8], action: OnKey) -> Step {
    let mut head: Head = batch.load(rows, row)?.unwrap_or_default();
    match action {
        OnKey::Get { start, ended } => {
            batch.check_floor(rows, start)?;
            if let Some((id, outcome)) = ended
                && let Some(lock) = head.lock.take_if(|lock| lock.owner.id == id)
                && let Outcome::Committed(number) = outcome
                && number <= start
            {
                return Ok(Answer::Version(Version { number, value: lock.write.into_value() }));
            }
            lock_below(&head, start)
                .map_or_else(|| version_at(batch, rows, row, head, start).map(Answer::Version), Ok)
        }
        OnKey::Check { id, number } => batch.check_floor(rows, id.start).map(|()| check(&head, id, number)),
        OnKey::CheckClaim { ticket } => Ok(match head.claim {
            Some(claim) if claim.ticket < ticket => Answer::Claimed(claim),
            Some(claim) if claim.ticket == ticket => lock_below(&head, u64::MAX).unwrap_or(Answer::Done),
            _ => Answer::Unclaimed,
        }),
        OnKey::Time => Ok(Answer::Number(rows.time())),
        _ => Err(malformed().into()),
    }
}

/// A lock that may commit at or below `number`. Its own number is above its start.
pub(super) fn lock_below(head: &Head, number: u64) -> Option<Answer> {
    let lock = head.lock.as_ref().filter(|lock| lock.owner.id.start < number)?;
    Some(Answer::Locked { owner: lock.owner, time_ms: lock.time_ms })
}

pub(super) fn check(head: &Head, id: TransactionId, number: u64) -> Answer {
    match &head.lock {
        _ if head.newest.number > id.start => Answer::Conflict,
        Some(lock) if lock.owner.id == id => Answer::Done,
        _ => lock_below(head, number).unwrap_or(Answer::Done),
    }
}

fn version_at(batch: &mut Batch, rows: &Rows<'_>, row: &[u8], head: Head, start: u64) -> Step<Version> {
    if head.newest.number <= start {
        return Ok(head.newest);
    } else if start < head.floor {
        return Err(Stop::TooOld);
    } else if let Some(version) = head.recent.at(start) {
        return Ok(version);
    }
    let (from, last) = (old_version(row, start), old_version(row, head.newest.number));
    let first = rows.range((Bound::Excluded(&from[..]), Bound::Included(&last[..]))).next().transpose()?;
    let history = first.map(|(_, value)| batch.decode::<History>(&value)).transpose()?;
    Ok(history.and_then(|it| it.at(start)).unwrap_or_default())
}

pub(super) fn scan(batch: &mut Batch, rows: &Rows<'_>, scan: Scan) -> Step {
    let Scan { span, is_descending, limit, filter } = scan;
    match filter {
        Filter::Read { start, since } => batch.check_floor(rows, since.unwrap_or(start).min(start))?,
        Filter::Check { id, .. } => batch.check_floor(rows, id.start)?,
        Filter::Sweep => {}
    }
    if is_descending && let Some(rest) = span.redirected(rows.bounds().1) {
        return Ok(Answer::Page(Page { keys: Vec::new(), rest: rest.non_empty() }));
    }
    let is_first_part = |it: &Span| if is_descending { it.end == span.end } else { it.from == span.from };
    let here = span.within(rows.bounds()).filter(is_first_part).ok_or_else(malformed)?;
    let (floor, work_before, mut keys, mut seen) = (batch.floor(rows)?, batch.work_bytes, Vec::new(), 0);
    let reached = visit_heads(rows, here, is_descending, |row, value| {
        let head: Head = batch.decode(value)?;
        let found = match filter {
            Filter::Read { start, .. } if lock_below(&head, start).is_some() => Some(None),
            Filter::Read { start, since } => {
                Some(version_at(batch, rows, row, head, start)?).filter(|it| it.is_wanted(since)).map(Some)
            }
            Filter::Check { id, number } => (check(&head, id, number) != Answer::Done).then_some(None),
            Filter::Sweep => {
                let has_garbage = head.history_bytes > 0
                    || !head.recent.bytes.is_empty()
                    || head.newest.value.is_none()
                    || head.claim.is_some();
                (has_garbage || lock_below(&head, floor).is_some()).then_some(None)
            }
        };
        keys.extend(found.map(|version| (key_of(row), version)));
        (batch.work_bytes, seen) = (batch.work_bytes + row.len(), seen + 1);
        Ok((keys.len() as u64) < limit
            && seen < PAGE_KEYS_MAX
            && batch.work_bytes - work_before < PAGE_BYTES_MAX)
    })?;
    let rest = if is_descending { Span { end: reached, ..span } } else { Span { from: reached, ..span } };
    Ok(Answer::Page(Page { keys, rest: rest.non_empty() }))
}

/// Calls `visit` until it returns false. Returns the bound between the heads that it has seen and the others.
fn visit_heads(
    rows: &Rows<'_>,
    mut span: Span,
    is_descending: bool,
    mut visit: impl FnMut(&[u8], &[u8]) -> Step<bool>,
) -> Step<Vec<u8>> {
    'seek: while span.from < span.end {
        let (Span { from, end }, mut skips) = (span.clone(), 0);
        let cursor: Box<dyn Iterator<Item = Result<Row, Error>>> = match is_descending {
            true => Box::new(rows.range_rev(&from[..]..&end[..])),
            false => Box::new(rows.range(&from[..]..&end[..])),
        };
        for found in cursor {
            let (row, value) = found?;
            let head = head_of(&row).ok_or(Stop::Unreadable)?;
            skips = if head == row { 0 } else { skips + 1 };
            if skips == 0 && !visit(head, &value)? {
                return Ok(if is_descending { row } else { after(head) });
            } else if skips > SKIPS_MAX {
                match is_descending {
                    true => span.end = [head, &[0]].concat(),
                    false => span.from = after(head),
                }
                continue 'seek;
            }
        }
        break;
    }
    Ok(if is_descending { span.from } else { span.end })
}
