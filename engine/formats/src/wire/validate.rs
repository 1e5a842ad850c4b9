//! Consistency and range checks on a received frame's archive.

use super::frame::{COUNT_FETCHED, EntryKind, KIND_SHIFT, LENGTH_MASK};
use super::records::{
    ArchivedBody, NUMBER_LIMIT, OUTCOME_FETCH, OUTCOME_MATCHED, OUTCOME_REJECTED, TERM_ELSEWHERE,
};
use super::snapshots::{OFFER_BYTES_MAX, OFFSET_MAX, PART_BYTES_MAX, RelayWord, SnapshotVerdict};

/// The maximum number of voters in a configuration, including outgoing ones.
const REPORT_VOTERS_MAX: u64 = 2 * logdrive_shard::VOTERS_MAX as u64;

/// Checks that the archive's arrays agree with each other and with the payload area, and that all numbers are
/// in range. Short records take `short_entries` of the entries.
pub(super) fn check(body: &ArchivedBody, short_entries: u64, payload_bytes: u64) -> Result<(), &'static str> {
    let mut numbers = 0;
    let (mut count, mut elsewhere) = (short_entries, 0);
    for m in body.appends.iter() {
        numbers |= m.term.to_native() | m.prev_index.to_native() | m.prev_term.to_native();
        numbers |= m.commit.to_native();
        count += u64::from(m.count.to_native() & !COUNT_FETCHED);
        let gap = m.entry_term_gap.to_native();
        elsewhere += usize::from(gap == TERM_ELSEWHERE);
        if gap != TERM_ELSEWHERE && u64::from(gap) > m.term.to_native() {
            return Err("negative entry term");
        }
    }
    numbers = body.entry_terms.iter().fold(numbers, |all, term| all | term.to_native());
    if count != body.entries.len() as u64 || elsewhere != body.entry_terms.len() {
        return Err("the entry count does not match the appends");
    }
    let mut bytes = 0_u64;
    for word in body.entries.iter() {
        let word = word.to_native();
        bytes += u64::from(word & LENGTH_MASK);
        if EntryKind::from_number((word >> KIND_SHIFT) as u8).is_none() {
            return Err("unknown entry kind");
        }
    }
    if bytes != payload_bytes {
        return Err("the entry lengths do not match the payload area");
    }
    numbers |= check_replies(body)?;
    for m in body.heartbeats.iter() {
        numbers |= m.term.to_native() | m.commit.to_native() | m.round.to_native();
    }
    for m in body.heartbeat_replies.iter() {
        numbers |= m.term.to_native() | m.round.to_native();
    }
    numbers |= check_votes(body)?;
    numbers = body.timeouts.iter().fold(numbers, |all, m| all | m.term.to_native());
    for m in body.read_requests.iter().chain(body.read_replies.iter()) {
        numbers |= m.term.to_native() | m.index.to_native();
    }
    numbers = body.term_queries.iter().fold(numbers, |all, m| all | m.term.to_native());
    let mut voters = 0_u64;
    for m in body.term_reports.iter() {
        numbers |= m.term.to_native();
        if m.voters.to_native() > REPORT_VOTERS_MAX {
            return Err("too many voters in a term report");
        }
        voters += m.voters.to_native();
    }
    if voters != body.report_voters.len() as u64 {
        return Err("the voter count does not match the term reports");
    }
    if body.pulses.len() > 1 {
        return Err("more than one pulse");
    }
    if numbers >= NUMBER_LIMIT {
        return Err("term, index or round out of range");
    }
    Ok(())
}

/// Checks the snapshot messages. Returns the total lengths of the headers and of the parts.
pub(super) fn check_snapshots(body: &ArchivedBody) -> Result<(u64, u64), &'static str> {
    let (mut numbers, mut offer_bytes, mut part_bytes) = (0, 0_u64, 0_u64);
    for m in body.snapshot_offers.iter() {
        numbers |= m.term.to_native();
        if m.bytes.to_native() > OFFER_BYTES_MAX {
            return Err("snapshot offer header too long");
        }
        offer_bytes += u64::from(m.bytes.to_native());
    }
    for m in body.snapshot_parts.iter() {
        numbers |= m.term.to_native() | m.number.to_native();
        if m.bytes.to_native() > PART_BYTES_MAX || m.offset.to_native() > OFFSET_MAX {
            return Err("snapshot part out of range");
        }
        part_bytes += u64::from(m.bytes.to_native());
    }
    for m in body.snapshot_answers.iter() {
        numbers |= m.term.to_native() | m.next.to_native();
        let verdict = m.verdict.to_native();
        let is_known =
            SnapshotVerdict::from_number(verdict).is_some() || RelayWord::from_number(verdict).is_some();
        if !is_known || m.offset.to_native() > OFFSET_MAX {
            return Err("invalid snapshot answer");
        }
    }
    if numbers >= NUMBER_LIMIT {
        return Err("snapshot term or chunk number out of range");
    }
    Ok((offer_bytes, part_bytes))
}

/// Checks the append replies; returns all their numbers or-ed together.
fn check_replies(body: &ArchivedBody) -> Result<u64, &'static str> {
    let (mut numbers, mut rejected) = (0, 0);
    for m in body.append_replies.iter() {
        numbers |= m.term.to_native() | m.index.to_native();
        match m.outcome.to_native() {
            OUTCOME_MATCHED => {}
            OUTCOME_REJECTED | OUTCOME_FETCH => rejected += 1,
            _ => return Err("unknown append reply kind"),
        }
    }
    if rejected != body.hints.len() {
        return Err("the hint count does not match the rejections");
    }
    Ok(body.hints.iter().fold(numbers, |all, hint| all | hint.index.to_native() | hint.term.to_native()))
}

/// Checks vote requests and replies; returns all their numbers or-ed together.
fn check_votes(body: &ArchivedBody) -> Result<u64, &'static str> {
    let (mut numbers, mut flags) = (0, 0);
    for m in body.vote_requests.iter() {
        numbers |= m.term.to_native() | m.last_index.to_native() | m.last_term.to_native();
        flags |= m.flags.to_native();
    }
    for m in body.vote_replies.iter() {
        numbers |= m.term.to_native();
        flags |= m.flags.to_native();
    }
    if flags > 3 {
        return Err("unknown vote flags");
    }
    Ok(numbers)
}
