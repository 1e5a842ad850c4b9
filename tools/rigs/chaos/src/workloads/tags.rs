//! Hash tags that cover the slots evenly, and the prefixes that take their place on rows.

use crate::options::Options;

const SLOTS: u64 = 16_384;

/// More than one, so that both halves of a split have keys.
const TAGS_PER_GROUP: u64 = 4;

/// One tag in each range of slots, in ascending order, with its braces.
pub(crate) fn tags(options: &Options) -> Vec<String> {
    let ranges = options.groups * TAGS_PER_GROUP;
    if options.has_rows() {
        return (0..ranges).map(|range| format!("{range:03}-")).collect();
    }
    let is_in = |number: &u32, range| u64::from(crc16(&number.to_string())) % SLOTS * ranges / SLOTS == range;
    let first_in =
        |range| (0..u32::MAX).find(|number| is_in(number, range)).expect("every slot has a number");
    (0..ranges).map(|range| format!("{{{}}}", first_in(range))).collect()
}

/// The workload of spans has its partitions behind all tags.
pub(super) const SPAN_PARTITIONS: u32 = 16;

pub(super) fn span_partition(number: u32) -> String {
    format!("span-{number:02}/")
}

/// Where ranges of rows are split: between the keys of the workloads, and among the loaded rows.
pub(crate) fn cuts(options: &Options) -> Vec<String> {
    let under = |tag: String| {
        ["counter", "ledger", "load-4", "load-8", "load-c", "queue"].map(|it| format!("{tag}{it}"))
    };
    tags(options).into_iter().flat_map(under).chain((1..SPAN_PARTITIONS).map(span_partition)).collect()
}

/// The operator's rules cover the keys from here on. It is not among the [`cuts`], because no merge crosses it.
pub(crate) fn first_ruled_key(options: &Options) -> String {
    let mut tags = tags(options);
    tags.swap_remove(tags.len() * 2 / 3)
}

fn crc16(text: &str) -> u16 {
    let shift = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
    text.bytes().fold(0, |crc, byte| (0..8).fold(crc ^ u16::from(byte) << 8, shift))
}
