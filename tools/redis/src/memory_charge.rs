//! Accounting for memory that neither the allocator's count nor an output buffer reflects yet. A charge counts towards a per-core
//! total until it is dropped.

use std::cell::Cell;
use std::rc::Rc;

/// The total of all charges of one kind.
#[derive(Debug, Default)]
pub(crate) struct ChargeTotal(Rc<Cell<u64>>);

/// A contribution to a total, released on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    sum: Rc<Cell<u64>>,
    bytes: u64,
}

impl ChargeTotal {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.get()
    }

    pub(crate) fn charge(&self, bytes: u64) -> Charge {
        let mut charge = Charge { sum: Rc::clone(&self.0), bytes: 0 };
        charge.set(bytes);
        charge
    }
}

impl Charge {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes the amount.
    pub(crate) fn set(&mut self, bytes: u64) {
        self.sum.set(self.sum.get() - self.bytes + bytes);
        self.bytes = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_charge_counts_until_it_is_dropped() {
        let sum = ChargeTotal::default();
        let mut one = sum.charge(5);
        let other = sum.charge(7);
        one.set(10);
        assert_eq!(sum.bytes(), 17);
        drop(one);
        assert_eq!(sum.bytes(), 7);
        drop(other);
        assert_eq!(sum.bytes(), 0);
    }
}
