//! SCAN, KEYS and FLUSHALL. They cover the keys of the groups that this node leads.
//!
//! A cursor combines a group's first hash slot with a position in a fixed key order ([`AnyQuery::Scan`]). It has 46 bits, so it
//! fits every client's number type. A key that exists throughout a scan is returned exactly once, regardless of concurrent
//! writes. A node also scans groups that it led within the last hour, because a client may have scanned the new leader before it
//! took over. Keys can then appear twice, which SCAN permits.

use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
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

const TOO_MANY_KEYS: &str = "ERR the keys are over the limit of 64 MiB for one reply; use SCAN";
const PATTERN_TOO_LONG: &str = "ERR the pattern is over the limit of 1024 bytes";

/// A SCAN or KEYS in progress.
#[derive(Debug)]
pub(crate) struct Scan {
    pattern: Vec<u8>,
    /// The number of keys requested; `None` for KEYS, which returns all.
    count: Option<u32>,
    /// No key can match.
    matches_nothing: bool,
    /// The type filter; empty for any type.
    type_name: Vec<u8>,
    /// The group being scanned.
    group: GroupId,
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
    fn new(slots: SlotMap, cursor: u64, pattern: &[u8]) -> Scan {
        Scan {
            pattern: if pattern == b"*" { Vec::new() } else { pattern.to_vec() },
            count: None,
            type_name: Vec::new(),
            matches_nothing: false,
            group: slots.group_of((cursor >> 32) as u16),
            from: cursor as u32,
            is_local: false,
            asked: 0,
            found: 0,
            keys: Vec::new(),
            charge: None,
        }
    }

    fn next_group(&mut self) {
        (self.group, self.from, self.is_local) = (GroupId(self.group.0 + 1), 0, false);
    }

    /// Whether to reply with the keys found so far.
    fn is_enough(&self) -> bool {
        self.count.is_some_and(|count| self.found >= count || self.asked >= GROUPS_MAX)
    }
}

/// Reads `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
fn parse(slots: SlotMap, arguments: Arguments<'_>) -> Result<Scan, &'static str> {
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
    // A cursor that we never issued counts as past the end.
    let matches_nothing = cursor >> 32 >= u64::from(SLOTS);
    Ok(Scan { count: Some(count), matches_nothing, type_name, ..Scan::new(slots, cursor, pattern) })
}

impl Connection {
    pub(crate) fn scan<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        match parse(context.topology.slots(), arguments) {
            Ok(scan) => self.begin_scan(context, scan),
            Err(text) => self.error(context, text),
        }
    }

    pub(crate) fn keys<B: Backend>(&mut self, context: &mut CoreContext<B>, pattern: &[u8]) {
        match pattern.len() > PATTERN_BYTES_MAX {
            true => self.error(context, PATTERN_TOO_LONG),
            false => self.begin_scan(context, Scan::new(context.topology.slots(), 0, pattern)),
        }
    }

    fn begin_scan<B: Backend>(&mut self, context: &mut CoreContext<B>, scan: Scan) {
        self.scanning = Some(Box::new(scan));
        self.submit_barrier(context, BarrierKind::Scan);
    }

    /// Queries the next group, or replies.
    pub(crate) fn continue_scan<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq) {
        let Some(mut scan) = self.scanning.take() else { return };
        let groups = u64::from(context.topology.slots().groups());
        let is_listing = scan.count.is_none();
        let is_ours = |group| context.leads(group) || (!is_listing && context.backend.led_recently(group));
        while scan.group.0 <= groups && !is_ours(scan.group) {
            scan.next_group();
        }
        if scan.matches_nothing || scan.group.0 > groups || scan.is_enough() {
            let is_over = scan.matches_nothing || scan.group.0 > groups;
            let start = || u64::from(context.topology.slots().slots_of(scan.group).start);
            let cursor = if is_over { 0 } else { start() << 32 | u64::from(scan.from) };
            return self.end_scan(context, seq, &scan, cursor);
        }
        // A former leader may be behind after a restart, so it gets a read index from the current leader. Without a leader it
        // reads its local state.
        let policy = match (scan.is_local, context.leads(scan.group)) {
            (false, true) => ReadPolicy::Linearizable,
            (false, false) => ReadPolicy::Follower,
            (true, _) => ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO },
        };
        scan.asked += 1;
        let looks = scan.count.map_or(EXAMINED_MAX, |count| count - scan.found);
        let mut request = context.take_buffer();
        AnyQuery::Scan { from: scan.from, looks, pattern: &scan.pattern, type_name: &scan.type_name }
            .encode(&mut request);
        self.outstanding += 1;
        context.backend.read(self.token(seq), scan.group, policy, &request);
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
        match (result, Scanned::decode(reply)) {
            (Ok(_), Ok(Scanned { next, keys, .. })) => {
                for key in keys.flatten() {
                    scan.found += 1;
                    crate::redis::resp::reply::push_bulk(&mut scan.keys, key);
                }
                let has_more = next.is_some();
                match next {
                    Some(next) => scan.from = next,
                    None => scan.next_group(),
                }
                scan.charge.get_or_insert_with(|| context.collected.charge(0)).set(scan.keys.len() as u64);
                if scan.keys.len() > KEYS_BYTES_MAX
                    || context.collected.bytes() > context.limits.unread_bytes_sum_max
                {
                    return self.fail_scan(context, seq, TOO_MANY_KEYS);
                }
                if has_more && scan.count.is_some() {
                    // COUNT keys were examined, however few matched.
                    scan.asked = GROUPS_MAX;
                }
            }
            // This node has just lost leadership, or is no longer a member and has no keys of the group.
            (Err(Error::NotLeader { .. }), _) if scan.count.is_some() => match scan.is_local {
                false => scan.is_local = true,
                true => scan.next_group(),
            },
            _ => return self.fail_scan(context, seq, "BUSY a group could not be read, try again later"),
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

    /// Proposes the entries of a FLUSHALL.
    pub(crate) fn flush_groups<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq) -> u32 {
        let mut payload = Vec::new();
        AnyCommand::Clear.encode(&mut payload);
        let led: Vec<GroupId> = context.topology.groups().filter(|group| context.leads(*group)).collect();
        led.iter().for_each(|group| context.backend.propose(self.token(seq), *group, &payload));
        led.len() as u32
    }
}

#[cfg(test)]
mod tests;
