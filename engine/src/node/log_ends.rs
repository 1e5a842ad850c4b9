//! Where each core's log ended at the start of each recent boot.
//!
//! A peer compares the durable end it remembers from one boot with the log end at the start of the next. The
//! current end would prove less, because a node restored from an old copy keeps writing.

use crate::wire::bytes::{Put, Reader};
use crate::wire::{BOOT_NAMES_MAX, BootName, BootNames};

/// One boot.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BootEnds {
    name: BootName,
    /// By core.
    ends: Vec<u64>,
}

/// The recent boots, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogEnds(Vec<BootEnds>);

impl LogEnds {
    /// Records the log ends at the start of a boot. A boot that changes the number of cores does so twice, and the old logs' ends stay.
    pub(super) fn begin(&mut self, name: BootName, ends: &[u64]) {
        if let Some(began) = self.0.first_mut().filter(|began| began.name == name) {
            return began.ends.extend(ends.iter().skip(began.ends.len()));
        }
        self.0.insert(0, BootEnds { name, ends: ends.to_vec() });
        self.0.truncate(BOOT_NAMES_MAX);
    }

    /// Adds to each boot name the log end of `core` at the start of that boot, where known.
    pub(super) fn of_core(&self, core: u16, names: BootNames) -> BootNames {
        let end_of = |name: BootName| {
            let began = self.0.iter().find(|began| began.name == name)?;
            began.ends.get(usize::from(core)).copied()
        };
        let oldest_first = (0..BOOT_NAMES_MAX as u64).rev().filter_map(|boots| names.before(boots));
        oldest_first.fold(BootNames::default(), |known, name| {
            let known = known.begin(name);
            end_of(name).map_or(known, |end| known.with_end(end))
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u16(self.0.len() as u16);
        for began in &self.0 {
            out.put_u64(began.name.0);
            out.put_u16(began.ends.len() as u16);
            began.ends.iter().for_each(|end| out.put_u64(*end));
        }
        out
    }

    pub(super) fn decode(body: &[u8]) -> Option<LogEnds> {
        let mut body = Reader::new(body);
        let mut boots = Vec::new();
        for _ in 0..body.u16()? {
            let (name, cores) = (BootName(body.u64()?), body.u16()?);
            let ends = (0..cores).map(|_| body.u64()).collect::<Option<Vec<u64>>>()?;
            boots.push(BootEnds { name, ends });
        }
        (body.left() == 0).then_some(LogEnds(boots))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn recent_log_ends_are_kept_by_boot_name_and_core() {
        let (mut ends, mut names) = (LogEnds::default(), BootNames::default());
        for boot in 1..=40_u64 {
            names = names.begin(BootName(boot));
            // Boot 38 ended before it recorded its log ends.
            if boot != 38 {
                ends.begin(BootName(boot), &[boot * 100, boot * 1_000]);
            }
        }
        assert_eq!(LogEnds::decode(&ends.encode()), Some(ends.clone()));
        let of_core = |core| ends.of_core(core, names);
        assert_eq!(
            [1, 2, 3, 4, 32].map(|boots| of_core(0).least_end(boots)),
            [4_000, 3_900, 3_900, 3_700, 900].map(Some)
        );
        assert_eq!(of_core(1).least_end(2), Some(39_000));
        assert_eq!(of_core(2).least_end(40), None, "there was no such core");
    }

    proptest! {
        #[test]
        fn decode_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = LogEnds::decode(&bytes);
        }
    }
}
