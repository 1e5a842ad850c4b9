//! Reads that ask a group about its keys. [`WithCatalog`](crate::WithCatalog) answers them for the machine inside it.

use logdrive_formats::api::KeyRange;
use logdrive_shard::bytes::Reader;

const PREFIX: &[u8] = b"\xf5logdrive: range\x01";
const HAS_RANGE: u8 = 1;
const MERGES: u8 = 2;
const IN_PLACE: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe<'a> {
    /// Only the range.
    Range,
    /// The range, and a key to split it at.
    SplitKey,
    /// The range that has `key`.
    Locate { key: &'a [u8] },
    /// The range that has `key`, and its reply to `request`, both from one state.
    Scan { key: &'a [u8], request: &'a [u8] },
}

impl<'a> Probe<'a> {
    pub(crate) fn encode(self) -> Vec<u8> {
        match self {
            Probe::Range => [PREFIX, &[0]].concat(),
            Probe::SplitKey => [PREFIX, &[1]].concat(),
            Probe::Locate { key } => [PREFIX, &[3], key].concat(),
            Probe::Scan { key, request } => {
                [PREFIX, &[2], &(key.len() as u32).to_le_bytes(), key, request].concat()
            }
        }
    }

    #[inline]
    pub(crate) fn decode(request: &'a [u8]) -> Option<Probe<'a>> {
        if request.first() != PREFIX.first() {
            return None;
        }
        match request.strip_prefix(PREFIX)? {
            [0] => Some(Probe::Range),
            [1] => Some(Probe::SplitKey),
            [2, rest @ ..] => {
                let mut reader = Reader::new(rest);
                Some(Probe::Scan { key: reader.prefixed()?, request: reader.rest() })
            }
            [3, key @ ..] => Some(Probe::Locate { key }),
            _ => None,
        }
    }
}

/// The start of the reply to any probe. The split key or the machine's own reply follows.
#[derive(Debug)]
pub(crate) struct Probed {
    pub(crate) range: Option<KeyRange>,
    pub(crate) merges: bool,
    /// Its splits and merges leave the data in place. Only ordered rows do that.
    pub(crate) is_in_place: bool,
}

impl Probed {
    pub(crate) fn write(&self, reply: &mut Vec<u8>) {
        let flags = [(self.range.is_some(), HAS_RANGE), (self.merges, MERGES), (self.is_in_place, IN_PLACE)];
        reply.push(flags.into_iter().map(|(is_set, flag)| u8::from(is_set) * flag).sum());
        self.range.iter().for_each(|range| range.save(reply));
    }

    /// Reads the reply of `group`. Any state starts out with all keys, but only group 1 really has the first one. The others have none,
    /// or are a replica that still waits for its state.
    pub(crate) fn read(group: u64, reply: &[u8]) -> Option<(Probed, &[u8])> {
        let (flags, rest) = reply.split_first()?;
        let (merges, is_in_place) = (flags & MERGES != 0, flags & IN_PLACE != 0);
        if flags & HAS_RANGE == 0 {
            return Some((Probed { range: None, merges, is_in_place }, rest));
        }
        let (range, rest) = KeyRange::load(rest).ok()?;
        Some((
            Probed {
                range: Some(range).filter(|range| range.start().is_empty() == (group == 1)),
                merges,
                is_in_place,
            },
            rest,
        ))
    }
}
