//! One random stream per purpose, so that removing a fault, client or node disturbs the rest as little as
//! possible.

use logdrive_shard::Random;

/// What random numbers are drawn for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RandomPurpose {
    /// Settings and timing of the run.
    Shape = 1,
    /// Which groups live where.
    Placement,
    /// The list of faults.
    Faults,
    /// Choices made while applying a fault.
    Strike,
    /// What the network does.
    Network,
    /// The timing and order of turns.
    Schedule,
    /// What clients do.
    Clients,
    /// Seeds of cores, disks and identities.
    Lives,
    /// Which node stays unavailable while the others heal.
    Heal,
    /// Names of boots.
    Boots,
    /// Which buggify points fire.
    Buggify,
    /// Which core a client is connected to, and when lanes between cores are served.
    Mesh,
}

/// The stream for a purpose. `thing` distinguishes independent streams within it.
pub fn stream(seed: u64, purpose: RandomPurpose, thing: u64) -> Random {
    numbered_stream(seed, purpose as u64, thing)
}

/// The stream that decides the feature levels of a run, and when they rise.
pub(crate) fn level_stream(seed: u64) -> Random {
    numbered_stream(seed, RandomPurpose::Mesh as u64 + 1, 0)
}

fn numbered_stream(seed: u64, purpose: u64, thing: u64) -> Random {
    let mut mixer = Random::new(seed ^ purpose.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let first = mixer.next_u64();
    Random::new(first ^ thing.wrapping_mul(0xD1B5_4A32_D192_ED03))
}

/// A number in `range`, its end excluded; the start if it is empty.
pub fn within(random: &mut Random, range: std::ops::Range<u64>) -> u64 {
    range.start + random.below(range.end.saturating_sub(range.start))
}

/// True once in `one_in`.
pub fn chance(random: &mut Random, one_in: u64) -> bool {
    random.below(one_in) == 0
}

#[doc(hidden)]
#[deprecated(note = "renamed to `RandomPurpose`")]
pub use RandomPurpose as Purpose;
