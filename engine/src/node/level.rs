//! The level of a cluster: what its nodes may write and say.
//!
//! Level 1 is what the first released program writes. From level 2 on configurations number their replicas, and entries may have room for
//! the time, on which operations of the key-value machine rest. From level 3 on the key-value machine has types beside strings
//! ([`LEVEL_WITH_TYPES`]), and nodes can be removed. Each data directory has a
//! level, which only rises, in one step of the whole cluster: `logdrive cluster upgrade`. The highest that is heard wins, and is durable
//! before it is repeated. So a program that does not know a level never finds anything of it: neither on a connection, where it is refused
//! by the versions of frames, nor in a directory, which it refuses by the version of `identity`.

use crate::wire::{VERSION_MAX, VERSION_MIN, Versions};

/// The level of directories that say none.
pub const LEVEL_MIN: u16 = 1;
/// The highest level that this build knows. A new cluster begins there: at once if it has one founder, otherwise as soon as two of them have
/// met.
pub const LEVEL_MAX: u16 = VERSION_MAX - 1;

/// From this level on keys may hold more than strings, and several commands may take effect together.
pub const LEVEL_WITH_TYPES: u16 = 3;

/// The versions of frames that are spoken at a level: each level needs frames of a version of its own.
pub fn versions_at(level: u16) -> Versions {
    Versions { min: VERSION_MIN.max(level + 1), max: VERSION_MAX }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_shuts_out_who_speaks_only_the_frames_of_earlier_ones() {
        // What the released program of level 1 says of itself.
        let released = Versions { min: 2, max: 2 };
        assert_eq!(versions_at(1).highest_common(released), Some(2));
        assert_eq!(Versions { min: 3, max: 3 }.highest_common(released), None);
        for level in LEVEL_MIN..=LEVEL_MAX {
            assert_eq!(versions_at(level).highest_common(Versions::OURS), Some(VERSION_MAX), "level {level}");
        }
        assert_eq!(versions_at(LEVEL_MAX).min, VERSION_MAX);
    }
}
