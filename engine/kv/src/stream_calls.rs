//! What is known of an operation on streams before it runs: its keys, its cost, and whether it depends on the time.

use std::ops::Range;

use logdrive_api::GroupClock;

use super::codec::{AnyCommand, AnyCommandView};
use super::decimal::integer;
use super::operations::Operation::{self, *};
use super::operations::streams::shared::{BATCH_MAX, DELIVERY_BYTES_MAX, find};
use super::operations::streams::{claims, entries, groups, pinned, reading};
use super::read_context::ReadContext;
use super::record::KEY_BYTES_MAX;
use super::reply::VALUES_BYTES_MAX;
use super::stream::{ITEM_BYTES_MAX, NAME_BYTES_MAX};
use super::table::Table;

/// An entry takes at least this much of its stream.
const ENTRY_BYTES_MIN: u64 = 21;

/// An entry that is delivered is found in its stream, and removed from and added to two indexes.
pub(super) const LOOKUPS_PER_DELIVERY: u64 = 5;

/// Upper bounds on what an operation does to one stream.
#[derive(Default)]
pub(super) struct StreamEffort {
    /// The items that it looks up or changes one by one.
    pub(super) lookups: u64,
    /// The bytes that it walks through without returning them.
    pub(super) scanned: u64,
    /// The bytes that a write copies into its reply.
    pub(super) copied: u64,
    /// The bytes of the parts that it drops.
    pub(super) dropped: u64,
    /// The bytes that it adds beyond its arguments.
    pub(super) added: u64,
}

impl Operation {
    /// Whether it works on streams.
    #[doc(hidden)]
    pub const fn is_on_streams(self) -> bool {
        self as u8 >= XAdd as u8 && self as u8 <= XAt as u8
    }

    /// Whether it only serves the frontend, and is not a Redis command.
    #[doc(hidden)]
    pub const fn is_internal(self) -> bool {
        matches!(self, XPeek | XAt)
    }

    /// Whether a [`Reply::Value`](super::Reply::Value) in reply to it holds [`Tokens`](super::Tokens).
    pub const fn has_nested_reply(self) -> bool {
        matches!(
            self,
            XRange | XRevRange | XRead | XGroup | XReadGroup | XPending | XClaim | XAutoClaim | XInfo
        )
    }

    /// The positions of the keys among the arguments of an operation on streams. They may lie beyond the last argument.
    #[doc(hidden)]
    pub fn stream_keys<'a>(self, arguments: impl Iterator<Item = &'a [u8]>) -> Range<usize> {
        match self {
            XRead | XReadGroup => reading::key_positions(arguments),
            XGroup | XInfo => 1..2,
            _ => 0..1,
        }
    }

    /// Whether it writes to a stream in a way that a full node accepts. That includes delivering, without which no queue could drain.
    #[doc(hidden)]
    pub fn drains_stream<'a>(self, mut arguments: impl Iterator<Item = &'a [u8]>) -> bool {
        match self {
            XDel | XTrim | XAck | XReadGroup | XClaim | XAutoClaim => true,
            XGroup => !arguments.next().is_some_and(groups::creates),
            XAt => arguments.nth(2) != Some(XAdd.name().as_bytes()),
            _ => false,
        }
    }

    /// Roughly how many entries it returns from a group as it is now, and how many items the groups of its first stream have.
    pub(super) fn stream_walk(self, group: &Table, arguments: &[&[u8]]) -> (u64, u64) {
        let context = ReadContext::new(group, 0, 0);
        let key = self.stream_keys(arguments.iter().copied()).next().and_then(|at| arguments.get(at));
        let stream = key.and_then(|key| find(&context, key).ok()?);
        let all = stream.map_or(0, |stream| stream.0.len() as u64);
        let of_groups = all.saturating_sub(stream.map_or(0, |stream| stream.header().len));
        let count = |text: &[u8]| integer(text).map_or(0, |count| count.max(0).cast_unsigned());
        let returned = match (self, stream, arguments) {
            (XRead | XReadGroup, ..) => reading::unread(&context, arguments, self == XReadGroup),
            (XRange, Some(stream), [_, start, end, options @ ..])
            | (XRevRange, Some(stream), [_, end, start, options @ ..]) => {
                entries::count_within(stream, start, end).min(options.last().map_or(all, |text| count(text)))
            }
            (XPending, _, [_, _, _, _, _, _, _, _] | [_, _, _, _, _, _]) => {
                count(arguments[arguments.len() - 2]).min(of_groups)
            }
            (XPending, _, [_, _, .., text]) => count(text).min(of_groups),
            (XInfo, _, [_, _, _, _, text]) if count(text) == 0 => all,
            (XInfo, _, [_, _, _, _, text]) => of_groups + count(text).min(all),
            (XInfo, Some(stream), _) => stream.count_groups_and_consumers() * 10,
            _ => 0,
        };
        (returned, of_groups)
    }

    /// The most entries that it trims off a stream as that is now.
    pub(super) fn stream_trim(self, group: &Table, arguments: &[&[u8]]) -> u64 {
        let ((XAdd | XTrim, [key, options @ ..]) | (XAt, [key, _, _, options @ ..])) = (self, arguments)
        else {
            return 0;
        };
        let stream = find(&ReadContext::new(group, 0, 0), key).ok().flatten();
        stream.map_or(0, |stream| entries::trimmed_max(stream, options))
    }

    /// What it may do to a stream of `bytes`.
    pub(super) fn stream_effort(self, arguments: &[&[u8]], bytes: u64) -> StreamEffort {
        let from = |at: usize| arguments.get(at..).unwrap_or_default();
        let pending = |count: usize, copied: u64| {
            let count = (count.min(BATCH_MAX) as u64).min(bytes / ENTRY_BYTES_MIN);
            // The copies of the consumer's name count towards the size of a delivery, except in XCLAIM.
            let name =
                if self == XClaim { from(2).first().map_or(0, |name| name.len()) } else { NAME_BYTES_MAX };
            let names =
                (count * name as u64).min(if self == XClaim { u64::MAX } else { DELIVERY_BYTES_MAX as u64 });
            let (lookups, added) =
                (LOOKUPS_PER_DELIVERY * count + 3, 2 * (count * ITEM_BYTES_MAX as u64 + names));
            StreamEffort { lookups, added, copied, ..StreamEffort::default() }
        };
        // Any entry may be as large as its stream, and may be asked for again and again.
        let copies = |count: usize, bytes_max: usize| {
            (count as u64 * bytes.min(KEY_BYTES_MAX as u64)).min(bytes_max as u64)
        };
        let plain = StreamEffort { lookups: 3, ..StreamEffort::default() };
        match (self, arguments) {
            (XAdd | XTrim, _) if entries::may_trim(from(1)) => StreamEffort { dropped: bytes, ..plain },
            (XDel, _) => StreamEffort { lookups: arguments.len().min(BATCH_MAX) as u64, ..plain },
            (XAck, _) => StreamEffort { added: 0, ..pending(arguments.len(), 0) },
            (XClaim, _) => pending(from(4).len(), copies(from(4).len(), VALUES_BYTES_MAX)),
            (XReadGroup, _) => {
                let streams = self.stream_keys(arguments.iter().copied()).len();
                pending(
                    reading::count_of(arguments).saturating_mul(streams),
                    copies(streams, 2 * KEY_BYTES_MAX),
                )
            }
            (XAutoClaim, _) => pending(claims::examined_max(from(5)), copies(1, KEY_BYTES_MAX)),
            (XGroup, [word, ..]) if groups::removes(word) => StreamEffort { scanned: bytes, ..plain },
            // The summary walks the consumers, and IDLE the pending entries.
            (XPending, [_, _] | [_, _, _, _, _, _, _, ..]) => StreamEffort { scanned: bytes, ..plain },
            (XAt, [key, _, name, rest @ ..]) => {
                let repeated =
                    [XAdd, XClaim, XAutoClaim].into_iter().find(|it| it.name().as_bytes() == *name);
                repeated.map_or(plain, |it| it.stream_effort(&[&[*key], rest].concat(), bytes))
            }
            _ => plain,
        }
    }
}

/// Rewrites an encoded command whose effect depends on the time, so that it always runs at `clock`. `None` for any other.
pub(super) fn pin(payload: &[u8], clock: GroupClock) -> Option<Vec<u8>> {
    let Ok(AnyCommandView::Call { operation: operation @ (XAdd | XClaim | XAutoClaim), mut arguments }) =
        AnyCommandView::decode(payload)
    else {
        return None;
    };
    let clock = pinned::encode_clock(clock);
    let head = [arguments.next()?, &clock, operation.name().as_bytes()];
    let mut all = head.to_vec();
    arguments.for_each(|argument| all.push(argument));
    let mut pinned = Vec::with_capacity(payload.len() + ITEM_BYTES_MAX);
    AnyCommand::Call { operation: XAt, arguments: &all }.encode_timed(&mut pinned);
    Some(pinned)
}
