//! When the waiters of one core need attention. Each is known by its connection's key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{GroupId, Moment};

use super::room::News;

/// How often the leaders of the waiters' groups are looked up although no change was announced. A replica can be dropped without one.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The versions of the leaders and of the slot map.
pub(crate) type Epochs = (u64, u64);

/// The waiters of one core.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    by_group: BTreeMap<GroupId, BTreeSet<u32>>,
    /// The groups whose waiters know that there is no leader.
    leaderless: BTreeSet<GroupId>,
    alarms: BTreeSet<(Moment, u32)>,
    /// Those to look at now, and whether their keys may have changed unreported.
    due: BTreeMap<u32, bool>,
    /// Where the last slice of `due` ended, so that no key is passed over for ever.
    cursor: u32,
    last_fence: u32,
    epochs: Epochs,
    reviewed_at: Moment,
    /// The node is stopping, so nobody may wait.
    pub(crate) is_stopping: bool,
}

impl Waits {
    /// Changes the group that a waiter is listed under.
    pub(crate) fn set_group(&mut self, key: u32, old: Option<GroupId>, new: Option<GroupId>) {
        if let Some(old) = old
            && let Some(keys) = self.by_group.get_mut(&old)
            && keys.remove(&key)
            && keys.is_empty()
        {
            self.by_group.remove(&old);
            self.leaderless.remove(&old);
        }
        if let Some(new) = new {
            self.by_group.entry(new).or_default().insert(key);
        }
    }

    /// Changes when a waiter is looked at.
    pub(crate) fn set_alarm(&mut self, key: u32, old: Moment, new: Moment) {
        self.alarms.remove(&(old, key));
        if new != Moment::NEVER {
            self.alarms.insert((new, key));
        }
    }

    /// A number that tells a fence from those of earlier takes and connections.
    pub(crate) fn next_fence(&mut self) -> u32 {
        self.last_fence = self.last_fence.wrapping_add(1);
        self.last_fence
    }

    /// Has a connection looked at soon.
    pub(crate) fn call(&mut self, key: u32) {
        self.due.entry(key).or_default();
    }

    pub(crate) fn call_all(&mut self) {
        self.by_group.values().flatten().for_each(|key| _ = self.due.entry(*key).or_default());
    }

    /// Records that a connection is being looked at. Returns whether its keys may have changed unreported.
    pub(crate) fn attend(&mut self, key: u32) -> bool {
        self.due.remove(&key).unwrap_or(false)
    }

    /// A waiter has seen that its group has no leader.
    pub(crate) fn on_leaderless(&mut self, group: GroupId) {
        if self.leaderless.insert(group) {
            self.call_group(group, false);
        }
    }

    pub(crate) fn on_news(&mut self, news: News) {
        news.woken.into_iter().for_each(|key| self.call(key));
        news.groups.into_iter().for_each(|group| self.call_group(group, true));
    }

    /// When [`Waits::next_due`] has work.
    #[inline]
    pub(crate) fn next_alarm(&self) -> Moment {
        if self.due.is_empty() {
            self.alarms.first().map_or(Moment::NEVER, |alarm| alarm.0)
        } else {
            Moment(0)
        }
    }

    /// Up to `count` connections to look at. They stay due until [`Waits::attend`].
    pub(crate) fn next_due(&mut self, now: Moment, count: usize) -> Vec<u32> {
        while let Some(&(_, key)) = self.alarms.first().filter(|alarm| alarm.0 <= now) {
            self.alarms.pop_first();
            self.call(key);
        }
        let in_turn = self.due.range(self.cursor..).chain(self.due.range(..self.cursor));
        let keys: Vec<u32> = in_turn.take(count).map(|(key, _)| *key).collect();
        self.cursor = keys.last().map_or(0, |last| last + 1);
        keys
    }

    /// Whether [`Waits::review`] has work.
    #[inline]
    pub(crate) fn needs_review(&self, now: Moment, epochs: impl FnOnce() -> Epochs) -> bool {
        !self.by_group.is_empty()
            && (!self.leaderless.is_empty()
                || now >= self.reviewed_at.after(REVIEW_INTERVAL)
                || epochs() != self.epochs)
    }

    /// Calls the waiters whose groups have changed. `leads` says whether this node leads a group, and is `None` if no node is known to.
    pub(crate) fn review(&mut self, now: Moment, epochs: Epochs, leads: impl Fn(GroupId) -> Option<bool>) {
        self.reviewed_at = now;
        if std::mem::replace(&mut self.epochs, epochs).1 != epochs.1 {
            self.call_all();
        }
        let expected = |group| (!self.leaderless.contains(group)).then_some(true);
        let changed = self.by_group.keys().filter(|group| leads(**group) != expected(*group));
        for group in changed.copied().collect::<Vec<_>>() {
            self.leaderless.remove(&group);
            self.call_group(group, true);
        }
    }

    fn call_group(&mut self, group: GroupId, is_doubted: bool) {
        for key in self.by_group.get(&group).into_iter().flatten() {
            *self.due.entry(*key).or_default() |= is_doubted;
        }
    }
}
