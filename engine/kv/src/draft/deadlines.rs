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
//! | the further steps make the entry too large | A step sets the deadline itself if no later one uses its key, or if the deadline is far off. |
//! | it is still too large | A deadline moves behind the later changes of its key, and a string is set to its last value at once. |

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use super::Draft;
use crate::basic::Condition;
use crate::codec::{AnyCommand, AnyCommandView};
use crate::expiry::{ExpireIf, Expiry, NEVER};
use crate::keys;

/// A lifetime outlasts its deadline by this much, because the leader's estimate of the time can go back a little.
const MARGIN_MS: i64 = 1_000;
/// No entry waits this long between its draft and its append.
const FAR_MS: i64 = 3_600_000;

impl Draft<'_> {
    /// The transaction of all commands that have run here. It leaves the same keys and deadlines whenever it is applied, and stays within
    /// `bytes_max` if it can. `steps` must omit each [`AnyCommand::Expire`] that had no effect.
    #[doc(hidden)]
    pub fn entry(&self, also_watched: &[(&[u8], u64)], steps: &[Vec<u8>], bytes_max: usize) -> Vec<u8> {
        let watched = Vec::from_iter(also_watched.iter().copied().chain(self.watched()));
        let entry = |steps: &[Vec<u8>], is_short| {
            let steps = self.pin_deadlines(steps, is_short);
            encoded(AnyCommand::Transaction {
                watched: &watched,
                steps: &Vec::from_iter(steps.iter().map(|step| &**step)),
            })
        };
        let fitting =
            [false, true].into_iter().map(|is_short| entry(steps, is_short)).find(|it| it.len() <= bytes_max);
        fitting.unwrap_or_else(|| entry(&self.with_deadlines_last(steps), true))
    }

    /// Steps with the same effect and no more bytes, in which a key's last step sets its deadline wherever that is possible.
    fn with_deadlines_last(&self, original: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let (mut steps, clock) = (original.to_vec(), self.copy.group_clock());
        // The later steps of each key; `None` once one of them sets a deadline or uses another key too.
        let mut changes = BTreeMap::<&[u8], Option<Vec<usize>>>::new();
        for (at, step) in original.iter().enumerate().rev() {
            let Ok(command) = AnyCommandView::decode(step) else { continue };
            let (key, expiry, is_set) = match command {
                AnyCommandView::SetFor { key, expiry, .. } if expiry != Expiry::Keep => (key, expiry, true),
                AnyCommandView::Expire { key, expiry, .. } | AnyCommandView::GetExpire { key, expiry } => {
                    (key, expiry, false)
                }
                _ => {
                    let mut used = Vec::new();
                    let Ok(()) = keys::of_command::<Infallible>(command, &mut |key, _| {
                        used.push(key);
                        Ok(())
                    });
                    for key in &used {
                        let later = changes.entry(key).or_insert(Some(Vec::new()));
                        later.take_if(|_| used.len() > 1);
                        later.iter_mut().for_each(|later| later.push(at));
                    }
                    continue;
                }
            };
            let end = expiry.on(clock).end(clock.now(), NEVER);
            let holds = self.is_pinned(expiry) && self.copy.find(key).is_some_and(|value| value.end == end);
            let Some(later) = changes.insert(key, None).flatten().filter(|_| holds) else { continue };
            if !is_set {
                let moved = std::mem::take(&mut steps[at]);
                steps.push(moved);
            } else if let Some(value) = self.copy.get(key) {
                let set = encoded(AnyCommand::SetFor {
                    key,
                    value,
                    condition: Condition::Always,
                    get: false,
                    expiry,
                });
                if set.len() <= step.len() + later.iter().map(|at| original[*at].len()).sum::<usize>() {
                    later.into_iter().for_each(|at| steps[at].clear());
                    steps[at] = set;
                }
            }
        }
        steps.retain(|step| !step.is_empty());
        steps
    }

    fn pin_deadlines<'s>(&self, original: &'s [Vec<u8>], is_short: bool) -> Vec<Cow<'s, [u8]>> {
        let (mut steps, mut ends) = (Vec::new(), BTreeSet::new());
        // For each key of a later step, whether its last one sets its deadline.
        let mut used_later = BTreeMap::new();
        for step in original.iter().rev() {
            let mut is_last = true;
            if is_short && let Ok(command) = AnyCommandView::decode(step) {
                let sets_deadline = matches!(
                    command,
                    AnyCommandView::SetFor {
                        expiry: Expiry::At(_) | Expiry::After(_),
                        condition: Condition::Always,
                        get: false,
                        ..
                    } | AnyCommandView::Expire { expiry: Expiry::At(_) | Expiry::After(_), .. }
                );
                let Ok(()) = keys::of_command::<Infallible>(command, &mut |key, _| {
                    is_last &= !used_later.contains_key(key);
                    used_later.entry(key).or_insert(sets_deadline);
                    Ok(())
                });
            }
            let stays = |left_ms| is_short && (is_last || (self.saw_time.is_some() && left_ms >= FAR_MS));
            steps.push(self.with_lifetime(step, &mut ends, stays).map_or(Cow::from(step), Cow::from));
        }
        steps.reverse();
        if ends.is_empty() {
            return steps;
        }
        let condition = ExpireIf { earlier: true, ..ExpireIf::default() };
        for (key, _) in self.watched().filter(|(key, _)| used_later.get(key) != Some(&true)) {
            if let Some(value) = self.copy.find(key).filter(|value| ends.contains(&value.end)) {
                let expiry = Expiry::At(self.copy.group_clock().time_of_day_at(value.end).cast_signed());
                steps.push(encoded(AnyCommand::Expire { key, expiry, condition }).into());
            }
        }
        steps
    }

    /// Whether the draft has named or could see when this expiry ends.
    fn is_pinned(&self, expiry: Expiry) -> bool {
        let saw_time = self.saw_time.as_ref().is_some_and(|saw_time| saw_time.get());
        matches!((expiry, saw_time), (Expiry::At(_), _) | (Expiry::After(_), true))
    }

    /// A step with a lifetime in place of its deadline, which joins `ends`, unless one that is so far off `stays`. `None` if it needs no change.
    fn with_lifetime(
        &self,
        step: &[u8],
        ends: &mut BTreeSet<u64>,
        stays: impl Fn(i64) -> bool,
    ) -> Option<Vec<u8>> {
        let clock = self.copy.group_clock();
        let mut lifetime = |expiry: Expiry| {
            let end = self.is_pinned(expiry).then(|| expiry.on(clock).end(clock.now(), NEVER))?;
            let left = end.saturating_sub(clock.now()).cast_signed();
            if left > 0 && stays(left) {
                return Some(Expiry::At(clock.time_of_day_at(end).cast_signed()));
            }
            ends.insert(end);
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
    use crate::table::Table;

    /// Sets a key for 100 ms on a draft at `time`. Returns its deadline after the steps are applied at `clock`.
    fn stored_end(time: u64, shows_time: bool, clock: GroupClock) -> Option<u64> {
        let (key, expiry, mut group) = (b"k", Expiry::After(100), Table::default());
        let set = AnyCommand::SetFor { key, value: b"v", condition: Condition::Always, get: false, expiry };
        let (mut draft, steps) = (Draft::new(&group, time, 0), [encoded(set)]);
        draft.command(&[key], &steps[0], &mut Vec::new());
        if shows_time {
            assert_eq!(draft.nested(|nested| nested.time()), time);
        }
        let steps = draft.pin_deadlines(&steps, false);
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
    fn short_entry_keeps_deadlines_and_revives_no_key() {
        for (end, appends, grows) in
            [(9_100, false, false), (9_100, true, true), (9_000 + FAR_MS, true, false)]
        {
            let (key, expiry, empty) = (b"k", Expiry::At(end), Table::default());
            let set =
                AnyCommand::SetFor { key, value: b"v", condition: Condition::Always, get: false, expiry };
            let (mut draft, mut steps) = (Draft::new(&empty, 9_000, 0), vec![encoded(set)]);
            steps.extend(appends.then(|| encoded(AnyCommand::Append { key, value: b"w" })));
            steps.iter().for_each(|step| draft.command(&[key], step, &mut Vec::new()));
            assert_eq!(draft.pin_deadlines(&steps, true) != steps, grows);
            for now in [9_050, 9_200] {
                let mut group = Table::default();
                group.set_clock(GroupClock::new(now, 0));
                group.execute(AnyCommandView::decode(&draft.entry(&[], &steps, 0)).unwrap(), &mut Vec::new());
                assert_eq!(group.find(key).map(|value| value.end), Some(end as u64).filter(|end| *end > now));
            }
        }
    }

    #[test]
    fn change_after_a_near_deadline_needs_no_room() {
        let (key, value, expiry, empty) = (b"k", b"v", Expiry::At(9_100), Table::default());
        let set = AnyCommand::SetFor { key, value, condition: Condition::Always, get: false, expiry };
        let expire = AnyCommand::Expire { key, expiry, condition: ExpireIf::default() };
        let append = AnyCommand::Append { key, value };
        for commands in [vec![set, append], vec![append, expire, append], vec![set, expire, append]] {
            let (mut draft, steps) =
                (Draft::new(&empty, 9_000, 0), Vec::from_iter(commands.into_iter().map(encoded)));
            steps.iter().for_each(|step| draft.command(&[key], step, &mut Vec::new()));
            let (watched, unpinned) =
                (Vec::from_iter(draft.watched()), Vec::from_iter(steps.iter().map(Vec::as_slice)));
            let bytes_max = encoded(AnyCommand::Transaction { watched: &watched, steps: &unpinned }).len();
            let entry = draft.entry(&[], &steps, bytes_max);
            assert!(entry.len() <= bytes_max);
            for (now, expected) in [(9_050, Some((&b"vv"[..], 9_100))), (9_200, None)] {
                let mut group = Table::default();
                group.set_clock(GroupClock::new(now, 0));
                group.execute(AnyCommandView::decode(&entry).unwrap(), &mut Vec::new());
                assert_eq!(group.get(key).zip(group.find(key).map(|value| value.end)), expected);
            }
        }
    }

    #[test]
    fn lifetime_survives_unknown_time_and_correction() {
        assert_eq!(stored_end(0, true, GroupClock::new(9_000, 0)), Some(9_100));
        assert_eq!(stored_end(9_000, true, GroupClock::new(9_000, 8_000)), Some(10_100));
    }
}
