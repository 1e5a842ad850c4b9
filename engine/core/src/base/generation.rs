//! The generations of a group's log on this node.
//!
//! When this node leaves a group and joins it again, the group starts a new **life** here: only term and vote carry over. Within a life,
//! the log may have to restart after a snapshot that it conflicts with; the state and snapshots of that life stay valid. Either event starts a
//! new **generation**. Each generation is a stream of its own, so a single record supersedes the whole previous one. The upper half of the
//! stream id holds the generation, and recovery uses the latest.

use logdrive_shard::GroupId;
use logdrive_wal::StreamId;

/// A generation of a group's log. Later generations compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Generation {
    /// How often the group was reset on this node.
    pub(crate) life: u16,
    /// How often its log was restarted in this life.
    pub(crate) log: u16,
}

impl Generation {
    /// The first generation of a dynamic group. Its high life tells recovery that a stream or snapshot belongs to such a group, even
    /// before the group's state record is read.
    pub(crate) const FIRST_DYNAMIC: Generation = Generation { life: 1 << 15, log: 0 };

    /// The first generation of the next life; `None` on overflow.
    pub(crate) fn next(self) -> Option<Generation> {
        Some(Generation { life: self.life.checked_add(1)?, log: 0 })
    }

    /// The next generation of this life; `None` on overflow.
    pub(crate) fn next_log(self) -> Option<Generation> {
        Some(Generation { log: self.log.checked_add(1)?, ..self })
    }

    /// The life, as snapshot files record it.
    pub(crate) fn number(self) -> u32 {
        u32::from(self.life)
    }
}

/// The stream that holds a generation of a group's log.
pub(crate) fn stream_of(group: GroupId, generation: Generation) -> StreamId {
    StreamId(u64::from(generation.log) << 48 | u64::from(generation.life) << 32 | group.0)
}

/// The inverse of [`stream_of`].
pub(crate) fn generation_of(stream: StreamId) -> (GroupId, Generation) {
    let generation = Generation { life: (stream.0 >> 32) as u16, log: (stream.0 >> 48) as u16 };
    (GroupId(stream.0 & u64::from(u32::MAX)), generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_id_encodes_group_and_generation() {
        for (group, life, log) in [(1, 0, 0), (1 << 20, 3, 1), (u64::from(u32::MAX), u16::MAX, u16::MAX)] {
            let generation = Generation { life, log };
            assert_eq!(generation_of(stream_of(GroupId(group), generation)), (GroupId(group), generation));
        }
        let first = stream_of(GroupId(7), Generation::default());
        assert_eq!(first, StreamId(7), "the first life is what it was before there were others");
        let second = stream_of(GroupId(7), Generation { life: 1, log: 0 });
        assert_eq!(second, StreamId(1 << 32 | 7), "and so are the later ones");
    }

    #[test]
    fn generations_increase_monotonically() {
        let first = Generation::default();
        let (log, generation) = (first.next_log().unwrap(), first.next().unwrap());
        assert!(first < log && log < generation && generation < generation.next_log().unwrap());
        assert_eq!(generation.next_log().unwrap().number(), generation.number(), "a new log is no new life");
        assert_eq!(Generation { life: u16::MAX, log: 0 }.next(), None);
        assert_eq!(Generation { life: 0, log: u16::MAX }.next_log(), None);
    }
}
