//! Boot names, which detect a node restored from a backup.
//!
//! A boot counter cannot distinguish two boots that started from copies of the same directory. A name can,
//! because it is random and is saved before any peer sees it. A node sends its recent boot names in its
//! `Hello`. If the name that a peer remembers is not among them, the node was restored from a backup.
//!
//! Each name comes with the log end at the start of that boot. A backup taken during a boot has the same
//! names as the original, but its next boot starts with a log shorter than the durable end that the original
//! went on to report.

use std::fmt;

use super::bytes::{Put, Reader};

/// How many boot names are kept, including the current one. A peer that has missed more boots than this
/// checks only the boot counter and the log.
pub const BOOT_NAMES_MAX: usize = 32;

/// The name of a boot, drawn at random.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BootName(pub u64);

impl BootName {
    /// The name of a boot under an older build that had no boot names.
    pub const NONE: BootName = BootName(0);

    /// Whether the boot has a name.
    pub fn is_some(self) -> bool {
        self != BootName::NONE
    }
}

impl fmt::Display for BootName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            BootName::NONE => f.write_str("unnamed"),
            BootName(name) => write!(f, "{name:016x}"),
        }
    }
}

/// A node's recent boot names, newest first, with one core's log end at the start of each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BootNames {
    names: [BootName; BOOT_NAMES_MAX],
    ends: [Option<u64>; BOOT_NAMES_MAX],
}

impl BootNames {
    /// Adds a new boot called `name`.
    #[must_use]
    pub fn begin(mut self, name: BootName) -> BootNames {
        self.names.rotate_right(1);
        self.ends.rotate_right(1);
        (self.names[0], self.ends[0]) = (name, None);
        self
    }

    /// Sets the log end at the start of the newest boot.
    #[must_use]
    pub fn with_end(mut self, end: u64) -> BootNames {
        self.ends[0] = Some(end);
        self
    }

    /// The lowest log end at the start of any of the last `boots` boots, or `None` if none is known.
    pub fn least_end(&self, boots: u64) -> Option<u64> {
        let boots = usize::try_from(boots).unwrap_or(usize::MAX).min(BOOT_NAMES_MAX);
        self.ends[..boots].iter().flatten().min().copied()
    }

    /// The name of the current boot.
    pub fn newest(&self) -> BootName {
        self.names[0]
    }

    /// The name from `boots` boots ago, or `None` if it is no longer kept.
    pub fn before(&self, boots: u64) -> Option<BootName> {
        self.names.get(usize::try_from(boots).ok()?).copied()
    }

    #[doc(hidden)]
    pub fn encode(&self, out: &mut Vec<u8>) {
        let count = self.names.iter().rposition(|name| name.is_some()).map_or(0, |last| last + 1);
        out.put_u16(count as u16);
        self.names[..count].iter().for_each(|name| out.put_u64(name.0));
    }

    /// Encodes the ends up to the oldest known one, with `u64::MAX` for an unknown end.
    pub(crate) fn encode_ends(&self, out: &mut Vec<u8>) {
        let count = self.ends.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        out.put_u16(count as u16);
        self.ends[..count].iter().for_each(|end| out.put_u64(end.unwrap_or(u64::MAX)));
    }

    /// Skips any extra boots, because a later version may keep more.
    pub(crate) fn decode_ends(&mut self, body: &mut Reader<'_>) -> Option<()> {
        for n in 0..usize::from(body.u16()?) {
            let end = Some(body.u64()?).filter(|end| *end != u64::MAX);
            if let Some(place) = self.ends.get_mut(n) {
                *place = end;
            }
        }
        Some(())
    }

    /// Skips any extra boots, because a later version may keep more.
    #[doc(hidden)]
    pub fn decode(body: &mut Reader<'_>) -> Option<BootNames> {
        let mut names = BootNames::default();
        for n in 0..usize::from(body.u16()?) {
            let name = BootName(body.u64()?);
            if let Some(place) = names.names.get_mut(n) {
                *place = name;
            }
        }
        Some(names)
    }
}

/// A start that changed a node's number of cores. Its old logs have no links of their own any more, so every link speaks for all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct CoresChange {
    pub boot: u64,
    /// The old number.
    pub cores: u16,
    /// The sum of the old logs' ends. A list would not fit into a `Hello`.
    pub ends: u64,
}

impl CoresChange {
    /// How many a node keeps.
    pub const KEPT: usize = 4;

    pub fn encode_all(changes: &[CoresChange], out: &mut Vec<u8>) {
        out.put_u16(changes.len() as u16);
        for change in changes {
            out.put_u64(change.boot);
            out.put_u16(change.cores);
            out.put_u64(change.ends);
        }
    }

    pub fn decode_all(body: &mut Reader<'_>) -> Option<Vec<CoresChange>> {
        (0..body.u16()?)
            .map(|_| Some(CoresChange { boot: body.u64()?, cores: body.u16()?, ends: body.u64()? }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_name_history_is_bounded() {
        let mut names = BootNames::default();
        assert_eq!((names.newest(), names.before(3)), (BootName::NONE, Some(BootName::NONE)));
        for boot in 1..=40 {
            names = names.begin(BootName(boot));
        }
        assert_eq!(names.newest(), BootName(40));
        assert_eq!(names.before(31), Some(BootName(9)));
        assert_eq!((names.before(32), names.before(u64::MAX)), (None, None));
    }

    #[test]
    fn boot_names_round_trip_and_excess_is_skipped() {
        for count in [0, 1, 7, 40] {
            let names = (1..=count).fold(BootNames::default(), |names, boot| names.begin(BootName(boot)));
            let mut bytes = Vec::new();
            names.encode(&mut bytes);
            assert_eq!(BootNames::decode(&mut Reader::new(&bytes)), Some(names));
            bytes.pop();
            assert_eq!(BootNames::decode(&mut Reader::new(&bytes)), None);
        }
        let mut more = Vec::new();
        more.put_u16(50);
        (1..=50).for_each(|name| more.put_u64(name));
        let mut more = Reader::new(&more);
        let names = BootNames::decode(&mut more).expect("of a later version");
        assert_eq!((names.newest(), names.before(31), more.left()), (BootName(1), Some(BootName(32)), 0));
    }

    #[test]
    fn log_ends_round_trip_with_boot_names() {
        let names = (1..=3).fold(BootNames::default(), |names, boot| names.begin(BootName(boot)));
        let first = BootNames::default().begin(BootName(1)).with_end(10);
        let known = first.begin(BootName(2)).begin(BootName(3)).with_end(30);
        assert_eq!(
            [0, 1, 2, 3, u64::MAX].map(|boots| known.least_end(boots)),
            [None, Some(30), Some(30), Some(10), Some(10)]
        );
        let mut bytes = Vec::new();
        known.encode_ends(&mut bytes);
        let mut read = names;
        assert_eq!(read.decode_ends(&mut Reader::new(&bytes)), Some(()));
        assert_eq!(read, known);
        assert_eq!(read.decode_ends(&mut Reader::new(&bytes[..9])), None);
        assert_eq!(
            known.begin(BootName(4)).least_end(1),
            None,
            "the next boot has not recorded its log end yet"
        );
    }
}
