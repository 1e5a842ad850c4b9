//! A bit set of slots.

/// A set of this core's slots.
#[derive(Debug, Default)]
pub(super) struct SlotSet(Vec<u64>);

impl SlotSet {
    pub(super) fn new(slots: usize) -> SlotSet {
        SlotSet(vec![0; slots.div_ceil(64)])
    }

    pub(super) fn has(&self, slot: u32) -> bool {
        self.0.get(slot as usize / 64).is_some_and(|word| word >> (slot % 64) & 1 != 0)
    }

    pub(super) fn insert(&mut self, slot: u32) -> bool {
        let was_absent = !self.has(slot);
        self.set(slot, true);
        was_absent
    }

    pub(super) fn set(&mut self, slot: u32, is_in: bool) {
        if slot as usize / 64 >= self.0.len() {
            self.0.resize(slot as usize / 64 + 1, 0);
        }
        let word = &mut self.0[slot as usize / 64];
        *word = *word & !(1 << (slot % 64)) | u64::from(is_in) << (slot % 64);
    }

    pub(super) fn clear(&mut self) {
        self.0.fill(0);
    }
}
