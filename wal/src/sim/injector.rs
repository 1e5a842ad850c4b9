//! Decides outcomes on a simulated disk: injected faults first, then random draws unless the disk is calm.
//! Each decision can be recorded as a fault that reproduces it on a calm disk.

use super::fault::{Fault, FaultKind, OpKind};

/// The maximum number of recorded decisions. It only bounds memory.
const RECORDED_MAX: usize = 1 << 18;

/// Numbers from a seed (SplitMix64).
#[derive(Clone, Debug)]
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(seed)
    }
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }
}

/// Injected faults, the random generator and the recording.
#[derive(Debug)]
pub(super) struct FaultInjector {
    random: Random,
    /// Random decisions are disabled.
    pub(super) calm: bool,
    pub(super) faults: Vec<Fault>,
    recorded: Option<Vec<Fault>>,
    /// Injected faults that have fired and were not collected yet.
    struck: Vec<(OpKind, FaultKind)>,
    /// Operations and decisions so far, by kind.
    counts: [u32; OpKind::COUNT],
}

impl FaultInjector {
    pub(super) fn new(seed: u64) -> FaultInjector {
        let (random, counts) = (Random::new(seed), [0; OpKind::COUNT]);
        FaultInjector { random, calm: false, faults: Vec::new(), recorded: None, struck: Vec::new(), counts }
    }

    pub(super) fn record(&mut self) {
        self.recorded.get_or_insert_default();
        self.counts = [0; OpKind::COUNT];
    }

    pub(super) fn take_struck(&mut self) -> Vec<(OpKind, FaultKind)> {
        std::mem::take(&mut self.struck)
    }

    pub(super) fn recorded(&self) -> Vec<Fault> {
        self.recorded.clone().unwrap_or_default()
    }

    /// The injected fault that hits this operation, if any.
    pub(super) fn of(&mut self, on: OpKind, name: &str, durable: bool) -> Option<FaultKind> {
        self.decide(on, name, durable, |_| None)
    }

    /// Decides an outcome: an injected fault if one matches, otherwise a random draw.
    pub(super) fn decide(
        &mut self,
        on: OpKind,
        name: &str,
        durable: bool,
        draw: impl FnOnce(&mut Random) -> Option<FaultKind>,
    ) -> Option<FaultKind> {
        let mut what = None;
        for fault in &mut self.faults {
            if fault.hits(on, name, durable, what.is_some()) {
                what = Some(fault.what);
                if self.struck.len() < RECORDED_MAX {
                    self.struck.push((on, fault.what));
                }
            }
        }
        if what.is_none() && !self.calm {
            what = draw(&mut self.random);
        }
        let count = &mut self.counts[on as usize];
        let number = *count;
        *count = count.saturating_add(1);
        if let (Some(what), Some(recorded)) = (what, &mut self.recorded)
            && recorded.len() < RECORDED_MAX
        {
            recorded.push(Fault::at(on, number, what));
        }
        what
    }
}
