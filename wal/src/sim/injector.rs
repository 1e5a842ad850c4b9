//! Decides outcomes on a simulated disk: injected faults first, then random draws unless the disk is calm.
//! Each decision can be recorded as a fault that reproduces it on a calm disk.

pub(super) use logdrive_random::Random;

use super::fault::{Fault, FaultKind, OpKind};

/// The maximum number of recorded decisions. It only bounds memory.
const RECORDED_MAX: usize = 1 << 18;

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
