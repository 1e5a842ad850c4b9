//! The ids of removed groups, which a late report must not bring back.

use super::Catalog;

impl Catalog {
    pub(super) fn is_removed(&self, group: u64) -> bool {
        let run = self.removed_runs.range(..=group).next_back();
        self.removed.contains(&group) || run.is_some_and(|(_, last)| group <= *last)
    }

    /// Moves the single ids into the runs.
    pub(super) fn pack_removed(&mut self) {
        for group in std::mem::take(&mut self.removed) {
            if !self.is_removed(group) {
                let below = self.removed_runs.range(..group).next_back();
                let first = below.filter(|(_, last)| **last + 1 == group).map_or(group, |(first, _)| *first);
                let above = group.checked_add(1).and_then(|next| self.removed_runs.remove(&next));
                self.removed_runs.insert(first, above.unwrap_or(group));
            }
        }
    }
}
