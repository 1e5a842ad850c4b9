//! Hash tags that cover the slots evenly.

use crate::options::Options;

const SLOTS: u64 = 16_384;

/// More than one, so that both halves of a split have keys.
const TAGS_PER_GROUP: u64 = 4;

/// One tag in each range of slots, in ascending order, with its braces.
pub(crate) fn tags(options: &Options) -> Vec<String> {
    let ranges = options.groups * TAGS_PER_GROUP;
    let is_in = |number: &u32, range| u64::from(crc16(&number.to_string())) % SLOTS * ranges / SLOTS == range;
    let first_in =
        |range| (0..u32::MAX).find(|number| is_in(number, range)).expect("every slot has a number");
    (0..ranges).map(|range| format!("{{{}}}", first_in(range))).collect()
}

fn crc16(text: &str) -> u16 {
    let shift = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 };
    text.bytes().fold(0, |crc, byte| (0..8).fold(crc ^ u16::from(byte) << 8, shift))
}
