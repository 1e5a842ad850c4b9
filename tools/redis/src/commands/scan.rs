//! SCAN, KEYS and FLUSHALL. They cover the keys of the groups that this node leads.
//!
//! A cursor combines a group's first hash slot with a position in a fixed key order ([`AnyQuery::Scan`]). It has 53 bits, so it
//! fits every client's number type. A key that exists throughout a scan is returned exactly once, regardless of concurrent
//! writes. A node also scans groups that it led within the last hour, because a client may have scanned the new leader before it
//! took over. Keys can then appear twice, which SCAN permits. The same goes for a group that was split off one of those. If
//! the replica here cannot answer for such a group, its leader is asked.
//!
//! The slot map may not show the latest split. So once a group is scanned, it is asked which slots it has.
//! A merge brings keys from before the position, so the cursor also counts the group's merges, and the group is then scanned again.

use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership};
use logdrive::kv::{AnyQuery, PATTERN_BYTES_MAX, Scanned};
use logdrive::node::LEVEL_WITH_FORWARDING;
use logdrive_port::resp::request::{Arguments, decimal, is};
use logdrive_shard::{GroupId, LogIndex};

use crate::allowance::ReplySize;
use crate::backend::Backend;
use crate::budget::{REPLY_COPIES, SMALL_BYTES};
use crate::commands::{NOT_AN_INTEGER, SYNTAX};
use crate::connection::Connection;
use crate::connection::barrier::{BarrierKind, LOCAL};
use crate::connection::deferred::NO_MEMORY;
use crate::connection::in_progress::Scan;
use crate::context::{CoreContext, Owner};
use crate::pipeline::Seq;
use crate::resp::number::cursor;
use crate::slots::{SLOTS, SlotMap};

/// The default COUNT, as in Redis.
const COUNT: u32 = 10;
/// The most keys examined per query, so that the core stays responsive.
const EXAMINED_MAX: u32 = 1_000;
/// The most groups that one SCAN queries, since many may be empty.
const GROUPS_MAX: u32 = 64;
/// The size limit of a KEYS reply.
const KEYS_BYTES_MAX: usize = 64 << 20;
/// The usual size limit of one query's reply.
const BATCH_BYTES: u64 = 1 << 20;
/// How long a node scans a group after it last led it: longer than a client needs to scan all nodes.
const LED_RECENTLY: Duration = Duration::from_secs(3_600);

/// A cursor has the position, then 14 bits of the slot, then these bits of the count of merges.
const MERGES_SHIFT: u32 = 46;
const MERGES_MASK: u32 = 0x7f;

const UNREADABLE: &str = "BUSY a group could not be read, try again later";
const TOO_MANY_KEYS: &str = "ERR the keys are over the limit of 64 MiB for one reply; use SCAN";
pub(crate) const PATTERN_TOO_LONG: &str = "ERR the pattern is over the limit of 1024 bytes";

impl Scan {
    fn new(cursor: u64, pattern: &[u8]) -> Scan {
        Scan {
            pattern: if pattern == b"*" { Vec::new() } else { pattern.to_vec() },
            wants_empty_key: pattern.is_empty(),
            count: None,
            type_name: Vec::new(),
            slot: if cursor >> MERGES_SHIFT > MERGES_MASK.into() {
                SLOTS
            } else {
                (cursor >> 32) as u32 % SLOTS
            },
            merges: (cursor >> MERGES_SHIFT) as u32,
            is_confirming: false,
            from: cursor as u32,
            is_forwarded: false,
            batch_size: ReplySize::default(),
            asked: 0,
            found: 0,
            keys: Vec::new(),
            charge: None,
        }
    }

    fn next_group(&mut self, slots: &SlotMap) {
        (self.slot, self.from, self.is_forwarded, self.is_confirming) =
            (slots.run_of(self.slot).0.end, 0, false, false);
    }

    /// Starts the group again if it has grown under the scan. Returns whether keys may then be returned twice.
    fn follow_merge(&mut self, slots: &SlotMap) -> bool {
        let merges = slots.merges_at(self.slot) & MERGES_MASK;
        let has_grown = std::mem::replace(&mut self.merges, merges) != merges;
        let is_inside = slots.run_of(self.slot).0.start != self.slot;
        let has_begun = self.from > 0 || self.is_confirming;
        if has_grown || is_inside {
            (self.slot, self.from, self.is_confirming) = (slots.run_of(self.slot).0.start, 0, false);
        }
        is_inside || (has_grown && has_begun)
    }

    /// Whether to reply with the keys found so far.
    fn is_enough(&self) -> bool {
        self.count.is_some_and(|count| self.found >= count || self.asked >= GROUPS_MAX)
    }
}

/// Reads `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
fn parse(arguments: Arguments<'_>) -> Result<Scan, &'static str> {
    let cursor = cursor(arguments.get(1)).ok_or("ERR invalid cursor")?;
    let (mut pattern, mut count, mut type_name) = (&b"*"[..], COUNT, Vec::new());
    let mut options = arguments.from(2);
    while let Some(option) = options.next() {
        let value = options.next().ok_or(SYNTAX)?;
        if is(option, "match") {
            pattern = value;
        } else if is(option, "count") {
            let number = decimal(value).ok_or(NOT_AN_INTEGER)?;
            count =
                u32::try_from(number.min(i64::from(EXAMINED_MAX))).ok().filter(|n| *n > 0).ok_or(SYNTAX)?;
        } else if is(option, "type") {
            // To the state machine, an empty name means any type.
            type_name = if value.is_empty() { b"none".to_vec() } else { value.to_ascii_lowercase() };
        } else {
            return Err(SYNTAX);
        }
    }
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(PATTERN_TOO_LONG);
    }
    Ok(Scan { count: Some(count), type_name, ..Scan::new(cursor, pattern) })
}

impl Connection {
    pub(crate) fn scan<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        match parse(arguments) {
            Ok(scan) => self.begin_scan(context, scan),
            Err(text) => self.error(context, text),
        }
    }

    pub(crate) fn keys<B: Backend>(&mut self, context: &mut CoreContext<B>, pattern: &[u8]) {
        match pattern.len() > PATTERN_BYTES_MAX {
            true => self.error(context, PATTERN_TOO_LONG),
            false => self.begin_scan(context, Scan::new(0, pattern)),
        }
    }

    fn begin_scan<B: Backend>(&mut self, context: &mut CoreContext<B>, scan: Scan) {
        self.scanning = Some(Box::new(scan));
        self.submit_barrier(context, BarrierKind::Scan);
    }

    /// Queries the next group, or replies.
    pub(crate) fn continue_scan<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq) {
        let Some(scan) = &mut self.scanning else { return };
        context.follow_leaders();
        let slots = context.topology.slots();
        let mut is_leaderless = false;
        while scan.slot < SLOTS {
            if scan.follow_merge(slots) && scan.count.is_none() {
                return self.fail_coverage(context, UNREADABLE);
            }
            let (run, group) = slots.run_of(scan.slot);
            match context.owner_of(group) {
                Owner::Here => break,
                Owner::There(_)
                    if scan.count.is_some() && context.has_led(run.start, group, LED_RECENTLY) =>
                {
                    break;
                }
                Owner::There(_) => scan.next_group(slots),
                Owner::Unknown => {
                    is_leaderless = true;
                    break;
                }
            }
        }
        if scan.slot >= SLOTS {
            if scan.count.is_some() { self.end_scan(context, seq, 0) } else { self.check_moves(context) }
        } else if scan.is_enough() && (scan.slot, scan.from, scan.merges) != (0, 0, 0) {
            let cursor =
                u64::from(scan.merges) << MERGES_SHIFT | u64::from(scan.slot) << 32 | u64::from(scan.from);
            self.end_scan(context, seq, cursor);
        } else if is_leaderless {
            self.await_leader(context);
        } else {
            scan.asked += 1;
            let (_, group) = slots.run_of(scan.slot);
            self.ask_for_keys(context, seq, group);
        }
    }

    /// Asks a group for its next keys or, after the last ones, for its slots.
    fn ask_for_keys<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq, group: GroupId) {
        let token = self.token(seq);
        let Some(scan) = &self.scanning else { return };
        let mut query = Vec::new();
        let looks = scan.count.map_or(EXAMINED_MAX, |count| count.saturating_sub(scan.found));
        match scan.is_confirming {
            true => query.extend_from_slice(OWNERSHIP_QUERY),
            false => {
                AnyQuery::Scan { from: scan.from, looks, pattern: &scan.pattern, type_name: &scan.type_name }
                    .encode(&mut query)
            }
        }
        let mut reserved = scan.batch_size.need().bytes_wanted.max(REPLY_COPIES * BATCH_BYTES);
        if scan.is_forwarded || scan.batch_size.bytes_min > 0 {
            // A scan cannot wait in line, and a batch is small beside what the others wait for.
            if !context.budget.reserve_if_spare(reserved) {
                return self.fail_coverage(context, NO_MEMORY);
            }
        } else if !context.budget.try_reserve(reserved) {
            reserved = REPLY_COPIES * SMALL_BYTES as u64;
            context.budget.overdraw(reserved);
        }
        // A former leader may be behind after a restart, so it gets a read index from the current leader.
        let policy = if context.leads(group) { ReadPolicy::Linearizable } else { ReadPolicy::Follower };
        match (scan.is_forwarded, scan.is_confirming) {
            (true, _) => context.forwards_wanted.push((token, group, query)),
            (false, true) => context.backend.read(token, group, LOCAL, &query),
            (false, false) => context.read_within(reserved, (token, group, policy), &query),
        }
        self.note_sent(seq, reserved);
    }

    pub(crate) fn end_scan<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq, cursor: u64) {
        let Some(scan) = self.scanning.take() else { return };
        (self.barrier, self.coverage) = (None, None);
        self.answer(context, seq, true, |writer| {
            if scan.count.is_some() {
                writer.array(2);
                writer.bulk(cursor.to_string());
            }
            writer.array(scan.found as usize);
            writer.encoded(&scan.keys);
        });
    }

    /// Handles a group's next batch of keys.
    pub(crate) fn on_scanned<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        let seq = self.pipeline.first();
        let Some(scan) = &mut self.scanning else { return };
        let slots = context.topology.slots();
        let before = (scan.slot, scan.merges);
        scan.follow_merge(slots);
        if before != (scan.slot, scan.merges) {
            // The answer may be from before the merge.
            return match scan.count {
                Some(_) => self.continue_scan(context, seq),
                None => self.fail_coverage(context, UNREADABLE),
            };
        }
        let (_, group) = slots.run_of(scan.slot);
        scan.batch_size = ReplySize::decode(reply).filter(|_| !scan.is_confirming).unwrap_or_default();
        match (result, Scanned::decode(reply)) {
            (Ok(_), _) if scan.batch_size.bytes_min > 0 => return self.ask_for_keys(context, seq, group),
            (Ok(_), _) if scan.is_confirming => match Ownership::decode(reply) {
                Some(own) if u32::from(own.slots().end) < slots.run_of(scan.slot).0.end => {
                    if scan.count.is_none() {
                        return self.fail_coverage(context, UNREADABLE);
                    }
                    // The client comes back to the end of this group until the map shows the next one.
                    (scan.from, scan.asked) = (u32::MAX, GROUPS_MAX);
                }
                // It has absorbed a group that the map still shows, and whose keys would come twice.
                Some(own)
                    if scan.count.is_none() && u32::from(own.slots().end) > slots.run_of(scan.slot).0.end =>
                {
                    return self.fail_coverage(context, UNREADABLE);
                }
                _ => scan.next_group(slots),
            },
            (Ok(_), Ok(Scanned { next, keys, .. })) => {
                for key in keys.flatten().filter(|key| key.is_empty() || !scan.wants_empty_key) {
                    scan.found += 1;
                    crate::resp::reply::push_bulk(&mut scan.keys, key);
                }
                let has_more = next.is_some();
                if !has_more && let Some(coverage) = &mut self.coverage {
                    coverage.groups.push(group);
                }
                match next {
                    Some(next) => scan.from = next,
                    None if context.backend.directory().is_some() => scan.is_confirming = true,
                    None => scan.next_group(slots),
                }
                scan.charge.get_or_insert_with(|| context.collected.charge(0)).set(scan.keys.len() as u64);
                if scan.keys.len() > KEYS_BYTES_MAX
                    || context.collected.bytes() > context.resources.unread_bytes_sum_max
                {
                    return self.fail_coverage(context, TOO_MANY_KEYS);
                }
                // The reply will be another copy.
                if scan.keys.len() > SMALL_BYTES
                    && context.budget.taken() + scan.keys.len() as u64 > context.budget.size()
                {
                    return self.fail_coverage(context, NO_MEMORY);
                }
                if scan.is_confirming {
                    return self.ask_for_keys(context, seq, group);
                }
                if has_more && scan.count.is_some() {
                    // COUNT keys were examined, however few matched.
                    scan.asked = GROUPS_MAX;
                }
            }
            // This node has just lost leadership, or is no longer a member.
            (Err(_), _) if !scan.is_forwarded && context.backend.level() >= LEVEL_WITH_FORWARDING => {
                scan.is_forwarded = true;
                return self.ask_for_keys(context, seq, group);
            }
            _ => return self.fail_coverage(context, UNREADABLE),
        }
        self.continue_scan(context, seq);
    }

    /// FLUSHALL and FLUSHDB: one entry in each group that is led here.
    pub(crate) fn flush<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        let is_known = |option: &[u8]| is(option, "async") || is(option, "sync");
        match arguments.len() {
            1 => self.submit_barrier(context, BarrierKind::Flush),
            2 if is_known(arguments.get(1)) => self.submit_barrier(context, BarrierKind::Flush),
            _ => self.error(context, SYNTAX),
        }
    }
}

#[cfg(test)]
mod tests;
