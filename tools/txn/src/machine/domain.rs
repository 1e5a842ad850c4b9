//! A domain's counter, outcomes and floors.

use logdrive_db::{Error, Rows, RowsMut};

use super::batch::{Batch, Step, malformed};
use super::metrics::Event;
use crate::format::id::{Outcome, TransactionId};
use crate::format::requests::{Answer, OnCounter, OnRange, RangeState};
use crate::format::rows::{BORROWED_BYTES_MAX, Counter, LIFETIME_MS, SWEEP_LEASE_MS};

/// A jump skips at least this many numbers.
const JUMP: u64 = 1 << 36;
/// It also goes beyond the time at this rate, in case an earlier jump is lost without a trace.
const NUMBERS_PER_MS: u64 = 1 << 20;

/// `None` while the transaction can still commit.
pub(super) fn outcome(
    batch: &mut Batch,
    rows: &Rows<'_>,
    row: &[u8],
    id: TransactionId,
) -> Step<Option<Outcome>> {
    Ok(batch.load(rows, row)?.or((id.start < batch.floor(rows)?).then_some(Outcome::Unknown)))
}

pub(super) fn decide(
    batch: &mut Batch,
    rows: &mut RowsMut<'_>,
    row: &[u8],
    id: TransactionId,
    number: Option<u64>,
) -> Step {
    if let Some(first) = outcome(batch, rows, row, id)? {
        return Ok(Answer::Outcome(first));
    }
    let outcome = number.map_or(Outcome::Aborted, Outcome::Committed);
    batch.store(rows, row, &outcome)?;
    batch.count(if number.is_some() { Event::Commit } else { Event::Abort });
    Ok(Answer::Outcome(outcome))
}

/// The request stores the `changed` counter once, at its end.
pub(super) fn on_counter(
    batch: &mut Batch,
    rows: &mut RowsMut<'_>,
    row: &[u8],
    action: OnCounter,
    changed: &mut Option<Counter>,
) -> Step {
    let current = if changed.is_some() { *changed } else { batch.load(rows, row)? };
    let (mut counter, now_ms) = (current.unwrap_or_default(), rows.time());
    let answer = match action {
        OnCounter::Increment { start } => {
            batch.check_floor(rows, start).and_then(|()| advance(&mut counter, 1))?
        }
        OnCounter::Borrow { bytes } if debt(&counter).saturating_add(bytes) > BORROWED_BYTES_MAX => {
            return Ok(Answer::Full);
        }
        OnCounter::Borrow { bytes } => {
            counter.current.borrowed_bytes = counter.current.borrowed_bytes.saturating_add(bytes);
            // A sweep must follow even if the transaction gets no further.
            advance(&mut counter, 1)?
        }
        OnCounter::PlanSweep { retention_ms } => plan_sweep(&mut counter, now_ms, retention_ms),
        OnCounter::RenewLease => {
            counter.leased_ms = counter.leased_ms.and(Some(now_ms));
            Answer::Done
        }
        OnCounter::EndSweep { target } => {
            (counter.swept, counter.leased_ms) = (counter.swept.max(target.min(counter.target)), None);
            Answer::Done
        }
        OnCounter::Jump { seen } => {
            let by_time = now_ms.saturating_mul(NUMBERS_PER_MS).min(u64::MAX / 2);
            // A recovery may have brought back what was swept.
            counter = Counter { current: counter.current, ..Counter::default() };
            (counter.current.number, counter.current.borrowed_bytes) =
                (counter.current.number.max(seen).max(by_time), 0);
            let answer = advance(&mut counter, JUMP)?;
            rows.raise(batch.domain.floor_slot(), counter.current.number)?;
            answer
        }
        OnCounter::Start | OnCounter::Inspect => return Err(malformed().into()),
    };
    *changed = Some(counter);
    Ok(answer)
}

fn advance(counter: &mut Counter, by: u64) -> Step {
    let exhausted = || Error::rejected("the domain's counter is at its end; copy the keys to another domain");
    counter.current.number = counter.current.number.checked_add(by).ok_or_else(exhausted)?;
    Ok(Answer::Number(counter.current.number))
}

fn debt(counter: &Counter) -> u64 {
    counter.current.borrowed_bytes.saturating_sub(counter.swept.borrowed_bytes)
}

/// The target rises even while sweeps fail, so that the ranges within reach lose their old versions.
fn plan_sweep(counter: &mut Counter, now_ms: u64, retention_ms: u64) -> Answer {
    // On full disks, room matters more than long reads.
    let retention_ms = if debt(counter) > 0 { retention_ms.min(LIFETIME_MS) } else { retention_ms };
    counter.sampled_ms = counter.sampled_ms.min(now_ms);
    if now_ms - counter.sampled_ms >= retention_ms {
        counter.target = counter.sample;
    }
    if counter.sample == counter.target {
        (counter.sample, counter.sampled_ms) = (counter.current, now_ms);
    }
    if counter.target <= counter.swept
        || counter.leased_ms.is_some_and(|at| at.abs_diff(now_ms) < SWEEP_LEASE_MS)
    {
        return Answer::Done;
    }
    counter.leased_ms = Some(now_ms);
    Answer::Counter(*counter)
}

pub(super) fn on_range(batch: &mut Batch, rows: &mut RowsMut<'_>, action: OnRange) -> Step {
    let slot = batch.domain.floor_slot();
    match action {
        OnRange::Inspect => {}
        OnRange::Raise { floor } => rows.raise(slot, floor)?,
        OnRange::Forget { floor } => {
            rows.raise(slot, floor)?;
            for span in batch.domain.outcomes_below(floor) {
                if let Some(span) = span.within(rows.bounds()) {
                    rows.delete_range(&span.from[..]..&span.end[..])?;
                }
            }
        }
        OnRange::Clear { doubt, floor } => {
            if batch.floor(rows)? >= floor {
                rows.clear_doubt(slot, doubt)?;
            }
        }
        OnRange::ClearOutside => {
            if let Some(doubt) = rows.doubt(slot)?
                && batch.domain.all().within(rows.bounds()).is_none()
            {
                rows.clear_doubt(slot, doubt)?;
            }
        }
    }
    range_state(batch, rows)
}

pub(super) fn range_state(batch: &Batch, rows: &Rows<'_>) -> Step {
    Ok(Answer::Range(RangeState {
        end: rows.bounds().1.map(Vec::from),
        floor: batch.floor(rows)?,
        written: rows.number(batch.domain.written_slot())?,
        doubt: rows.doubt(batch.domain.floor_slot())?,
    }))
}
