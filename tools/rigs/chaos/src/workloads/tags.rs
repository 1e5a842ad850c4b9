//! Hash tags that cover the slots evenly, and the prefixes that take their place on rows.

use crate::client::ROW_PREFIX;
use crate::options::Options;

const SLOTS: u64 = 16_384;

/// More than one, so that both halves of a split have keys.
const TAGS_PER_GROUP: u64 = 4;

/// The counter of transactions, and the two ends of their outcomes.
pub(super) const SYSTEM_ROWS: [&str; 3] = ["0/c", "0/o", "0/p"];

/// One tag in each range of slots, in ascending order, with its braces.
pub(crate) fn tags(options: &Options) -> Vec<String> {
    let ranges = options.groups * TAGS_PER_GROUP;
    if options.has_rows() {
        let prefix = if options.transactions { ROW_PREFIX } else { "" };
        return (0..ranges).map(|range| format!("{prefix}{range:03}-")).collect();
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

/// Whether a fault must write nothing beside this cut: the workload of spans changes, deletes and checks every row there.
pub(crate) fn is_among_spans(cut: &str) -> bool {
    (0..SPAN_PARTITIONS).any(|number| span_partition(number) == cut)
}

/// Where ranges of rows are split: between the keys of the workloads, and among the loaded rows.
pub(crate) fn cuts(options: &Options) -> Vec<String> {
    if options.transactions {
        let under = |tag: String| ["account", "ballast5", "probe"].map(|it| format!("{tag}{it}"));
        return tags(options).into_iter().flat_map(under).collect();
    }
    let under = |tag: String| {
        ["counter", "ledger", "load-4", "load-8", "load-c", "queue"].map(|it| format!("{tag}{it}"))
    };
    tags(options).into_iter().flat_map(under).chain((1..SPAN_PARTITIONS).map(span_partition)).collect()
}

/// The operator also splits the outcomes of transactions, and the spans that they scan. Faults do not, since they write beside their cut.
pub(crate) fn operator_cuts(options: &Options) -> Vec<String> {
    let tags = tags(options).into_iter().filter(|_| options.transactions);
    tags.flat_map(|tag| [format!("{tag}2"), format!("{tag}slot2"), "0/o4".to_owned()])
        .chain(cuts(options))
        .collect()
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
