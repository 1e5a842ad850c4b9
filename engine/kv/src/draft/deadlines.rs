//! Keeping the deadlines that a draft has set when its entry is applied, at a later time.
//!
//! A deadline that passes in between would remove its key halfway through the entry, and the next step would create the key anew. So
//! the steps set lifetimes, which cannot end within an entry, and further steps at the end shorten those to the deadlines.
//!
//! | case | what happens |
//! |---|---|
//! | a key expires by a deadline from before the draft | It is watched, so the entry fails. |
//! | the draft has set a lifetime, and shown no time | Nothing depends on when it begins, so the step stays as it is. |
//! | the draft's time is unknown | Lifetimes stay too, because the group's clock may be hours old. |
//! | a key is renamed or copied | The last steps go by the keys that have the deadlines in the end. |
//! | the group's clock is corrected in between | The deadline is then too late, and the lifetime holds. |

use std::collections::BTreeSet;

use super::Draft;
use crate::codec::{AnyCommand, AnyCommandView};
use crate::expiry::{ExpireIf, Expiry, NEVER};

/// A lifetime outlasts its deadline by this much, because the leader's estimate of the time can go back a little.
const MARGIN_MS: i64 = 1_000;

impl Draft<'_> {
    /// Rewrites all commands that have run here, so that they leave the same keys and deadlines whenever they are applied. `steps` must
    /// omit each [`AnyCommand::Expire`] that had no effect.
    #[doc(hidden)]
    pub fn pin_deadlines(&self, steps: &mut Vec<Vec<u8>>) {
        let mut ends = BTreeSet::new();
        for step in steps.iter_mut() {
            if let Some(rewritten) = self.with_lifetime(step, &mut ends) {
                *step = rewritten;
            }
        }
        if ends.is_empty() {
            return;
        }
        let condition = ExpireIf { earlier: true, ..ExpireIf::default() };
        for (key, _) in self.watched() {
            if let Some(value) = self.copy.find(key).filter(|value| ends.contains(&value.end)) {
                let expiry = Expiry::At(self.copy.group_clock().time_of_day_at(value.end).cast_signed());
                steps.push(encoded(AnyCommand::Expire { key, expiry, condition }));
            }
        }
    }

    /// A step with a lifetime in place of its deadline, which joins `ends`. `None` if it needs no change.
    fn with_lifetime(&self, step: &[u8], ends: &mut BTreeSet<u64>) -> Option<Vec<u8>> {
        let saw_time = self.saw_time.as_ref().is_some_and(|saw_time| saw_time.get());
        let clock = self.copy.group_clock();
        let mut lifetime = |expiry: Expiry| {
            let is_pinned = matches!((expiry, saw_time), (Expiry::At(_), _) | (Expiry::After(_), true));
            let end = is_pinned.then(|| expiry.on(clock).end(clock.now(), NEVER))?;
            ends.insert(end);
            let left = end.saturating_sub(clock.now()).cast_signed();
            Some(Expiry::After(if left == 0 { 0 } else { left.saturating_add(MARGIN_MS) }))
        };
        Some(encoded(match AnyCommandView::decode(step).ok()? {
            AnyCommandView::SetFor { key, value, condition, get, expiry } => {
                AnyCommand::SetFor { key, value, condition, get, expiry: lifetime(expiry)? }
            }
            AnyCommandView::GetExpire { key, expiry } => {
                AnyCommand::GetExpire { key, expiry: lifetime(expiry)? }
            }
            // Its condition held here.
            AnyCommandView::Expire { key, expiry, .. } => AnyCommand::Expire {
                key,
                expiry: lifetime(expiry).unwrap_or(expiry),
                condition: ExpireIf::default(),
            },
            _ => return None,
        }))
    }
}

fn encoded(command: AnyCommand<'_>) -> Vec<u8> {
    let mut payload = Vec::new();
    command.encode_timed(&mut payload);
    payload
}

#[cfg(test)]
mod tests {
    use logdrive_api::GroupClock;

    use super::*;
    use crate::Condition;
    use crate::table::Table;

    /// Sets a key for 100 ms on a draft at `time`. Returns its deadline after the steps are applied at `clock`.
    fn stored_end(time: u64, shows_time: bool, clock: GroupClock) -> Option<u64> {
        let (key, expiry, mut group) = (b"k", Expiry::After(100), Table::default());
        let set = AnyCommand::SetFor { key, value: b"v", condition: Condition::Always, get: false, expiry };
        let (mut draft, mut steps) = (Draft::new(&group, time, 0), vec![encoded(set)]);
        draft.command(&[key], &steps[0], &mut Vec::new());
        if shows_time {
            assert_eq!(draft.nested(|nested| nested.time()), time);
        }
        draft.pin_deadlines(&mut steps);
        group.set_clock(clock);
        steps.iter().for_each(|step| group.execute(AnyCommandView::decode(step).unwrap(), &mut Vec::new()));
        group.find(key).map(|value| value.end)
    }

    #[test]
    fn lifetime_begins_at_draft_that_has_shown_its_time() {
        for (now, end) in [(8_990, Some(9_100)), (9_050, Some(9_100)), (9_100, None)] {
            assert_eq!(stored_end(9_000, true, GroupClock::new(now, 0)), end);
            assert_eq!(stored_end(9_000, false, GroupClock::new(now, 0)), Some(now + 100));
        }
    }

    #[test]
    fn lifetime_survives_unknown_time_and_correction() {
        assert_eq!(stored_end(0, true, GroupClock::new(9_000, 0)), Some(9_100));
        assert_eq!(stored_end(9_000, true, GroupClock::new(9_000, 8_000)), Some(10_100));
    }
}
