//! Injected bugs of the state machine.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// Makes a [`Bug`] end the process.
#[derive(Clone, Debug)]
pub(crate) struct Fatality {
    /// Tells the programs of a run apart. The one without a bug is 0.
    pub(crate) program: u64,
    /// Earlier commands are harmless. Some replica may have applied them already.
    first_attempt: u64,
    is_dying: Arc<AtomicBool>,
}

impl Fatality {
    pub(crate) fn new(program: u64, first_attempt: u64, is_dying: Arc<AtomicBool>) -> Fatality {
        Fatality { program, first_attempt, is_dying }
    }

    pub(crate) fn spares(&self, attempt: Option<u64>) -> bool {
        attempt < Some(self.first_attempt)
    }

    pub(crate) fn strike(&self) {
        self.is_dying.store(true, Relaxed);
    }
}

/// An injected bug that makes the state machine panic on one command.
#[derive(Debug, Default)]
pub struct Bug {
    /// Commands left before the panic.
    pub after: Cell<Option<u16>>,
    /// Whether the same command panics every time, or only once.
    pub lasts: bool,
    /// The attempt whose command panics.
    attempt: Cell<Option<u64>>,
    has_struck: Cell<bool>,
    /// Set if the panic stands for the death of the process.
    pub(crate) fatality: Option<Fatality>,
}

impl Bug {
    /// A bug that triggers after `after` commands.
    pub fn new(after: u16, lasts: bool) -> Bug {
        Bug { after: Cell::new(Some(after)), lasts, ..Bug::default() }
    }

    /// A bug that this attempt meets every time.
    pub(crate) fn at_attempt(attempt: u64) -> Bug {
        Bug { attempt: Cell::new(Some(attempt)), lasts: true, ..Bug::default() }
    }

    pub(crate) fn ending_in(self, fatality: Fatality) -> Bug {
        Bug { fatality: Some(fatality), ..self }
    }

    /// Whether the bug is armed or has triggered.
    pub fn is_there(&self) -> bool {
        self.after.get().is_some() || self.has_struck()
    }

    /// Whether the bug has triggered.
    pub fn has_struck(&self) -> bool {
        self.has_struck.get()
    }

    /// Becomes a copy of a bug, for a store that cannot share it.
    pub(crate) fn copy_from(&mut self, other: &Bug) {
        (self.lasts, self.fatality) = (other.lasts, other.fatality.clone());
        self.continue_from(other);
    }

    pub(crate) fn continue_from(&self, copy: &Bug) {
        self.after.set(copy.after.get());
        self.attempt.set(copy.attempt.get());
        self.has_struck.set(copy.has_struck.get());
    }

    pub(crate) fn strikes(&self, payload: &[u8]) -> bool {
        let is_met = self.is_met_by(payload);
        self.fatality.iter().filter(|_| is_met).for_each(Fatality::strike);
        is_met
    }

    fn is_met_by(&self, payload: &[u8]) -> bool {
        let attempt = payload.first_chunk().copied().map(u64::from_le_bytes);
        if self.fatality.as_ref().is_some_and(|fatality| fatality.spares(attempt)) {
            return false;
        }
        if let Some(after) = self.after.get() {
            self.after.set(after.checked_sub(1));
            self.has_struck.set(after == 0);
            if after == 0 && self.lasts {
                self.attempt.set(attempt);
            }
            return after == 0;
        }
        attempt.is_some() && attempt == self.attempt.get()
    }
}

/// The program that a node runs, represented by its replaceable bug.
pub type Program = Rc<RefCell<Rc<Bug>>>;
