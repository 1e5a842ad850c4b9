//! The calls that wait for the answer of a port or a connection. They have no task and no timer of their own.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_api::prefetch::prefetch;
use logdrive_shard::Moment;

use super::call::Running;
use crate::api::Wait;
use crate::executor::notify::Notify;
use crate::executor::{clock, sleep};

/// The shortest time between two searches for late calls, and so the most by which a call outlasts its deadline.
const SEARCH_INTERVAL: Duration = Duration::from_millis(1);
/// How often calls that their callers have dropped are looked for.
const CANCEL_INTERVAL: Duration = Duration::from_millis(50);
/// A search frees an empty table that has more places than this.
const PLACES_KEPT: usize = 256;

pub struct Pending {
    table: RefCell<Table>,
    /// Counts the attempts. An id is this number and a place, so a late answer does not match the place's next call.
    sent: Cell<u32>,
    /// When to search next. It may be the deadline of a call that has ended.
    alarm: Cell<Moment>,
    alarm_moved: Notify,
}

#[derive(Default)]
struct Table {
    /// The id and call at each place.
    calls: Vec<Option<(u64, Box<Running>)>>,
    /// By place; `NEVER` for a free one. They are apart from the calls to keep a search short.
    deadlines: Vec<Moment>,
    free: Vec<u32>,
}

impl Pending {
    #[allow(clippy::new_without_default, reason = "it is hidden")]
    pub fn new() -> Pending {
        let (table, sent, alarm_moved) = Default::default();
        Pending { table, sent, alarm: Cell::new(Moment::NEVER), alarm_moved }
    }

    /// Calls `send` with a new id, and keeps the call until its answer or its deadline.
    pub fn ask(&self, mut call: Box<Running>, send: impl FnOnce(u64, &Running)) {
        let Table { calls, deadlines, free } = &mut *self.table.borrow_mut();
        let place = free.pop().unwrap_or_else(|| {
            calls.push(None);
            deadlines.push(Moment::NEVER);
            calls.len() as u32 - 1
        });
        let id = u64::from(self.sent.replace(self.sent.get().wrapping_add(1))) << 32 | u64::from(place);
        call.route.on_sent();
        send(id, &call);
        // Even a call without a deadline can be dropped.
        let deadline = call.deadline.min(Moment(u64::MAX - 1));
        if deadline < self.alarm.get() {
            self.alarm.set(deadline);
            self.alarm_moved.notify();
        }
        deadlines[place as usize] = deadline;
        calls[place as usize] = Some((id, call));
    }

    /// The call that an answer is for, unless it has ended.
    pub fn take(&self, id: u64) -> Option<Box<Running>> {
        let Table { calls, deadlines, free } = &mut *self.table.borrow_mut();
        let place = id as u32;
        let (_, call) = calls.get_mut(place as usize)?.take_if(|(known, _)| *known == id)?;
        deadlines[place as usize] = Moment::NEVER;
        free.push(place);
        prefetch(&*call);
        Some(call)
    }

    /// All calls, in the order of their attempts.
    pub fn take_all(&self) -> impl Iterator<Item = Box<Running>> + use<> {
        let mut calls: Vec<_> = self.table.take().calls.into_iter().flatten().collect();
        calls.sort_unstable_by_key(|(id, _)| ((id >> 32) as u32).wrapping_sub(self.sent.get()));
        calls.into_iter().map(|(_, call)| call)
    }

    pub fn is_empty(&self) -> bool {
        let table = self.table.borrow();
        table.free.len() == table.calls.len()
    }

    /// Notes that the query of a call has been running for long.
    pub fn on_long_run(&self, id: u64) {
        if let Some(Some((known, call))) = self.table.borrow_mut().calls.get_mut(id as u32 as usize)
            && *known == id
        {
            call.route.wait = Wait::Query(call.node);
        }
    }

    /// Ends each call at its deadline, which its node knows too, and passes the ids of dropped calls to `cancel`. It never returns.
    pub async fn expire<T>(&self, cancel: impl Fn(u64)) -> T {
        let (mut searched, mut cancel_at) = (Moment(0), Moment(0));
        loop {
            let due = match self.alarm.get() {
                Moment::NEVER => Moment::NEVER,
                alarm => alarm.min(cancel_at).max(searched.after(SEARCH_INTERVAL)),
            };
            self.alarm_moved.notified().or(sleep(due.since(clock::now()))).await;
            let now = clock::now();
            if now >= cancel_at {
                self.end_dropped_calls(&cancel);
                cancel_at = now.after(CANCEL_INTERVAL);
            }
            if now >= due {
                self.end_late_calls(now);
                searched = now;
            }
        }
    }

    fn end_dropped_calls(&self, cancel: impl Fn(u64)) {
        let dropped = |(id, call): &(u64, Box<Running>)| (!call.is_awaited()).then_some(*id);
        let ids = Vec::from_iter(self.table.borrow().calls.iter().flatten().filter_map(dropped));
        for id in ids {
            self.take(id);
            cancel(id);
        }
    }

    fn end_late_calls(&self, now: Moment) {
        let late: Vec<u64> = {
            let table = self.table.borrow();
            let late = table.deadlines.iter().zip(&table.calls).filter(|(deadline, _)| **deadline <= now);
            late.filter_map(|(_, call)| Some(call.as_ref()?.0)).collect()
        };
        late.into_iter().filter_map(|id| self.take(id)).for_each(|call| call.give_up());
        if self.is_empty() && self.table.borrow().calls.len() > PLACES_KEPT {
            self.table.take();
        }
        self.alarm.set(self.table.borrow().deadlines.iter().copied().min().unwrap_or(Moment::NEVER));
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};
    use logdrive_shard::GroupId;

    use super::super::call::Budget;
    use super::*;
    use crate::api::{Action, Error};
    use crate::executor::reply::{ReplyReceiver, reply};
    use crate::routing::call::{Call, CallResult};

    /// Adds a write whose group is its deadline.
    fn ask(pending: &Pending, deadline: u64) -> (u64, ReplyReceiver<CallResult>) {
        let (group, deadline) = (GroupId(deadline), Moment(deadline));
        let call = Call { deadline, ..Call::new(group, Action::Propose, Vec::new(), Duration::ZERO) };
        let ((sender, waiting), mut sent) = (reply(), 0);
        pending.ask(Running::new(call, Budget::new(1, 1).take(0).unwrap(), sender).into(), |id, _| sent = id);
        (sent, waiting)
    }

    fn error(waiting: &mut ReplyReceiver<CallResult>) -> Option<Error> {
        Some(block_on(poll_once(waiting))??.unwrap_err().error)
    }

    #[test]
    fn late_answer_does_not_match_the_next_call_at_its_place() {
        let pending = Pending::new();
        let ((_, mut kept), (late_id, mut late)) = (ask(&pending, 30), ask(&pending, 10));
        assert_eq!(pending.alarm.get(), Moment(10));
        pending.end_late_calls(Moment(10));
        assert_eq!((error(&mut late), error(&mut kept)), (Some(Error::Indeterminate), None));
        assert_eq!(pending.alarm.get(), Moment(30));

        let (id, _waiting) = ask(&pending, 40);
        assert_eq!(id as u32, late_id as u32);
        assert!(pending.take(late_id).is_none() && pending.take(u64::MAX).is_none());
        assert_eq!(pending.take(id).unwrap().route.group, GroupId(40));
        assert!(pending.take(id).is_none());
    }

    #[test]
    fn abandoned_calls_keep_their_order_when_ids_wrap() {
        let pending = Pending::new();
        pending.sent.set(u32::MAX - 1);
        let [(first, _), ..] = [1, 2, 3].map(|deadline| ask(&pending, deadline));
        pending.take(first);
        ask(&pending, 4);
        assert_eq!(Vec::from_iter(pending.take_all().map(|call| call.route.group.0)), [2, 3, 4]);
        assert!(pending.is_empty());
    }

    #[test]
    fn large_table_is_freed_once_it_is_empty() {
        let pending = Pending::new();
        (0..=PLACES_KEPT).for_each(|_| drop(ask(&pending, 1)));
        pending.end_late_calls(Moment(1));
        assert_eq!((pending.table.borrow().calls.capacity(), pending.alarm.get()), (0, Moment::NEVER));
    }
}
