//! The keys and values of a phase.

use std::time::Duration;

use logdrive_store::Options;

use crate::{Args, Phase};

/// Values are slices of this much noise, so they do not compress.
const NOISE_BYTES: u64 = 1 << 20;

#[derive(Clone)]
pub(crate) struct Workload {
    pub(crate) args: Args,
    pub(crate) phase: Phase,
    noise: Vec<u8>,
}

impl Workload {
    pub(crate) fn new(args: Args, phase: Phase) -> Workload {
        let noise = (0..NOISE_BYTES + args.value_bytes as u64).map(|n| mix(n) as u8).collect();
        Workload { args, phase, noise }
    }

    pub(crate) fn options(&self) -> Options {
        let mut options = Options::new("store");
        options.memory_bytes = u64::from(self.args.memory_mib) << 20;
        options
    }

    /// Whether request `n` is part of the phase.
    pub(crate) fn includes(&self, n: u64, elapsed: Duration) -> bool {
        match self.phase {
            Phase::Fill => n < self.keys_per_group() * self.args.groups,
            Phase::Empty => false,
            Phase::Restart => n < self.args.groups,
            Phase::Soak => elapsed.as_secs() < self.args.soak_seconds.into(),
            Phase::Awake | Phase::Asleep => elapsed.as_secs() < self.args.sleep_seconds.into(),
            _ => elapsed.as_secs() < self.args.seconds.into(),
        }
    }

    pub(crate) fn is_read(&self, n: u64) -> bool {
        self.phase == Phase::Restart || (self.phase == Phase::Soak && n % 2 == 1)
    }

    /// The group, key and value of request `n`. A key always has the same value.
    pub(crate) fn request(&self, n: u64) -> (u64, [u8; 16], &[u8]) {
        let (groups, per_group) = (self.args.groups, self.keys_per_group());
        let id = match self.phase {
            // One group after the other, which needs little compaction.
            Phase::Fill => n % per_group * groups + n / per_group,
            // The last key that each group acknowledged.
            Phase::Restart => (per_group - 1) * groups + n,
            Phase::Soak => mix(n) % (per_group * groups),
            _ => self.random_id(n),
        };
        self.key_and_value(id)
    }

    pub(crate) fn random_id(&self, n: u64) -> u64 {
        mix(n) % self.args.keys
    }

    /// The group, key and value with this id.
    pub(crate) fn key_and_value(&self, id: u64) -> (u64, [u8; 16], &[u8]) {
        let groups = self.args.groups;
        let key = (u128::from(mix(id)) << 64 | u128::from(id)).to_be_bytes();
        (1 + id % groups, key, &self.noise[(mix(id) % NOISE_BYTES) as usize..][..self.args.value_bytes])
    }

    fn keys_per_group(&self) -> u64 {
        (u64::from(self.args.state_mib) << 10).div_ceil(self.args.groups)
    }
}

fn mix(n: u64) -> u64 {
    (0..3).fold(!n, |z, _| z.wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29))
}
