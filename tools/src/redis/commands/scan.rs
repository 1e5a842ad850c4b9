//! SCAN, KEYS and FLUSHALL. They cover the keys of the groups that this node leads.
//!
//! A cursor combines a group's first hash slot with a position in a fixed key order ([`AnyQuery::Scan`]). It has 46 bits, so it
//! fits every client's number type. A key that exists throughout a scan is returned exactly once, regardless of concurrent
//! writes. A node also scans groups that it led within the last hour, because a client may have scanned the new leader before it
//! took over. Keys can then appear twice, which SCAN permits. The same goes for a group that was split off one of those.
//!
//! The slot map may not show the latest split. So once a group is scanned or emptied, it is asked which slots it has.

use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership};
use logdrive::kv::{AnyCommand, AnyQuery, PATTERN_BYTES_MAX, Scanned};
use logdrive_shard::{GroupId, LogIndex};

use crate::redis::backend::Backend;
use crate::redis::commands::{NOT_AN_INTEGER, SYNTAX, is};
use crate::redis::connection::Connection;
use crate::redis::connection::barrier::BarrierKind;
use crate::redis::connection::pipeline::Seq;
use crate::redis::context::CoreContext;
use crate::redis::memory_charge::Charge;
use crate::redis::resp::request::{Arguments, decimal};
use crate::redis::slots::{SLOTS, SlotMap};

/// The default COUNT, as in Redis.
const COUNT: u32 = 10;
/// The most keys examined per query, so that the core stays responsive.
const EXAMINED_MAX: u32 = 1_000;
/// The most groups that one SCAN queries, since many may be empty.
const GROUPS_MAX: u32 = 64;
/// The size limit of a KEYS reply.
const KEYS_BYTES_MAX: usize = 64 << 20;

const UNREADABLE: &str = "BUSY a group could not be read, try again later";
const TOO_MANY_KEYS: &str = "ERR the keys are over the limit of 64 MiB for one reply; use SCAN";
const PATTERN_TOO_LONG: &str = "ERR the pattern is over the limit of 1024 bytes";

/// A SCAN or KEYS in progress.
#[derive(Debug)]
pub(crate) struct Scan {
    pattern: Vec<u8>,
    /// The number of keys requested; `None` for KEYS, which returns all.
    count: Option<u32>,
    /// The type filter; empty for any type.
    type_name: Vec<u8>,
    /// The first slot of the group being scanned; `SLOTS` or more at the end.
    slot: u32,
    /// The group has no more keys, and was asked for its slots.
    is_confirming: bool,
    from: u32,
    /// Read the local state, because no leader is available to confirm it.
    is_local: bool,
    asked: u32,
    /// Keys found, each as a bulk string.
    found: u32,
    keys: Vec<u8>,
    /// The memory charge for the collected keys.
    charge: Option<Charge>,
}

impl Scan {
    fn new(cursor: u64, pattern: &[u8]) -> Scan {
        Scan {
            pattern: if pattern == b"*" { Vec::new() } else { pattern.to_vec() },
            count: None,
            type_name: Vec::new(),
            slot: (cursor >> 32) as u32,
            is_confirming: false,
            from: cursor as u32,
            is_local: false,
            asked: 0,
            found: 0,
            keys: Vec::new(),
            charge: None,
        }
    }

    fn next_group(&mut self, slots: &SlotMap) {
        (self.slot, self.from, self.is_local, self.is_confirming) =
            (slots.run_of(self.slot).0.end, 0, false, false);
    }

    /// Whether to reply with the keys found so far.
    fn is_enough(&self) -> bool {
        self.count.is_some_and(|count| self.found >= count || self.asked >= GROUPS_MAX)
    }
}

/// Reads `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
fn parse(arguments: Arguments<'_>) -> Result<Scan, &'static str> {
    let cursor = std::str::from_utf8(arguments.get(1)).ok().and_then(|cursor| cursor.parse::<u64>().ok());
    let cursor = cursor.ok_or("ERR invalid cursor")?;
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
            type_name = value.to_ascii_lowercase();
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
        let Some(mut scan) = self.scanning.take() else { return };
        let slots = context.topology.slots();
        let is_listing = scan.count.is_none();
        let is_ours = |group| {
            context.leads(group)
                || if is_listing {
                    context.is_being_split_off(group)
                } else {
                    context.backend.led_recently(group)
                }
        };
        while scan.slot < SLOTS && !is_ours(slots.run_of(scan.slot).1) {
            scan.next_group(slots);
        }
        if scan.slot >= SLOTS || scan.is_enough() {
            let cursor =
                if scan.slot >= SLOTS { 0 } else { u64::from(scan.slot) << 32 | u64::from(scan.from) };
            return self.end_scan(context, seq, &scan, cursor);
        }
        let (_, group) = slots.run_of(scan.slot);
        if context.is_being_split_off(group) {
            return self.fail_scan(context, seq, UNREADABLE);
        }
        // A former leader may be behind after a restart, so it gets a read index from the current leader. Without a leader it
        // reads its local state.
        let policy = match (scan.is_local, context.leads(group)) {
            (false, true) => ReadPolicy::Linearizable,
            (false, false) => ReadPolicy::Follower,
            (true, _) => ReadPolicy::Local {
                min_index: LogIndex(context.is_dynamic(group).into()),
                max_wait: Duration::ZERO,
            },
        };
        scan.asked += 1;
        let looks = scan.count.map_or(EXAMINED_MAX, |count| count - scan.found);
        let mut request = context.take_buffer();
        AnyQuery::Scan { from: scan.from, looks, pattern: &scan.pattern, type_name: &scan.type_name }
            .encode(&mut request);
        self.outstanding += 1;
        context.backend.read(self.token(seq), group, policy, &request);
        context.recycle(request);
        self.scanning = Some(scan);
    }

    fn end_scan<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq, scan: &Scan, cursor: u64) {
        self.barrier = None;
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
        match (result, Scanned::decode(reply)) {
            (Ok(_), _) if scan.is_confirming => match Ownership::decode(reply) {
                Some(own) if u32::from(own.slots().end) < slots.run_of(scan.slot).0.end => {
                    if scan.count.is_none() {
                        return self.fail_scan(context, seq, UNREADABLE);
                    }
                    // The client comes back to the end of this group until the map shows the next one.
                    (scan.from, scan.asked) = (u32::MAX, GROUPS_MAX);
                }
                _ => scan.next_group(slots),
            },
            (Ok(_), Ok(Scanned { next, keys, .. })) => {
                for key in keys.flatten() {
                    scan.found += 1;
                    crate::redis::resp::reply::push_bulk(&mut scan.keys, key);
                }
                let has_more = next.is_some();
                match next {
                    Some(next) => scan.from = next,
                    None if context.backend.directory().is_some() => scan.is_confirming = true,
                    None => scan.next_group(slots),
                }
                scan.charge.get_or_insert_with(|| context.collected.charge(0)).set(scan.keys.len() as u64);
                if scan.keys.len() > KEYS_BYTES_MAX
                    || context.collected.bytes() > context.resources.unread_bytes_sum_max
                {
                    return self.fail_scan(context, seq, TOO_MANY_KEYS);
                }
                if scan.is_confirming {
                    let (_, group) = slots.run_of(scan.slot);
                    self.outstanding += 1;
                    let policy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };
                    return context.backend.read(self.token(seq), group, policy, OWNERSHIP_QUERY);
                }
                if has_more && scan.count.is_some() {
                    // COUNT keys were examined, however few matched.
                    scan.asked = GROUPS_MAX;
                }
            }
            // This node has just lost leadership, or is no longer a member and has no keys of the group.
            (Err(Error::NotLeader { .. } | Error::NoSuchGroup), _) if scan.count.is_some() => {
                match scan.is_local || scan.is_confirming {
                    false => scan.is_local = true,
                    true => scan.next_group(slots),
                }
            }
            _ => return self.fail_scan(context, seq, UNREADABLE),
        }
        self.continue_scan(context, seq);
    }

    fn fail_scan<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq, text: &str) {
        (self.barrier, self.scanning) = (None, None);
        self.answer(context, seq, true, |writer| writer.error(text));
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

    /// Proposes the entries of a FLUSHALL, and returns their groups.
    pub(crate) fn flush_groups<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        seq: Seq,
    ) -> Vec<GroupId> {
        let mut payload = Vec::new();
        AnyCommand::Clear.encode(&mut payload);
        let led: Vec<GroupId> = context.topology.groups().filter(|group| context.leads(*group)).collect();
        led.iter().for_each(|group| context.backend.propose(self.token(seq), *group, &payload));
        led
    }
}

#[cfg(test)]
mod tests;
