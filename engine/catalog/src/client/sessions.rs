//! The sessions that a client's calls share. A range has room for 1,024 of all clients, so each takes only a few, and further calls wait in order.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Mutex;
use std::task::{Poll, Waker};

use logdrive_formats::api::{Session, SessionCall};

use crate::lock;

/// The most sessions of one client with one range. Each has 64 calls in flight.
const SESSIONS_MAX: usize = 16;
/// With more ranges than this, the sessions of an idle one are dropped, and expire.
const RANGES_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<BTreeMap<u64, Share>>);

/// The sessions with one group.
#[derive(Debug, Default)]
struct Share {
    open: Vec<Session>,
    opening: usize,
    /// The calls that have a [`Turn`].
    turns: usize,
    next_ticket: u64,
    /// By ticket. Only the first may go on.
    waiting: BTreeMap<u64, Waker>,
}

/// One call's place: in the queue, at opening a session, or in a session's window. Dropping it frees that.
pub(super) struct Turn<'a> {
    sessions: &'a Sessions,
    group: u64,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Waiting(u64),
    Opening,
    Calling(SessionCall),
}

impl Sessions {
    #[inline]
    pub(super) fn queue(&self, group: u64) -> Turn<'_> {
        let mut shares = lock(&self.0);
        if shares.len() >= RANGES_MAX && !shares.contains_key(&group) {
            // A merge usually ends the younger group.
            let idle = shares.iter().rev().find(|(_, share)| share.turns == 0).map(|(group, _)| *group);
            idle.and_then(|idle| shares.remove(&idle));
        }
        let share = shares.entry(group).or_default();
        (share.turns, share.next_ticket) = (share.turns + 1, share.next_ticket + 1);
        let is_first = share.waiting.is_empty();
        let call = share.open.iter_mut().filter(|_| is_first).find_map(Session::next_call);
        Turn { sessions: self, group, stage: call.map_or(Stage::Waiting(share.next_ticket), Stage::Calling) }
    }
}

impl Share {
    #[inline]
    fn wake_first(&self) -> Option<Waker> {
        self.waiting.values().next().cloned()
    }
}

impl Turn<'_> {
    /// Waits for a command's number. `None` means that the caller is to open a session, and pass it to [`Turn::on_opened`].
    pub(super) async fn wait(&mut self) -> Option<SessionCall> {
        poll_fn(|context| {
            let Stage::Waiting(ticket) = self.stage else { return Poll::Ready(()) };
            let stage = self.with_share(|share| {
                let is_first = share.waiting.keys().next().is_none_or(|first| *first >= ticket);
                let call = share.open.iter_mut().filter(|_| is_first).find_map(Session::next_call);
                let may_open = is_first && share.open.len() + share.opening < SESSIONS_MAX;
                let Some(stage) = call.map(Stage::Calling).or(may_open.then_some(Stage::Opening)) else {
                    share.waiting.insert(ticket, context.waker().clone());
                    return (None, None);
                };
                share.opening += usize::from(call.is_none());
                share.waiting.remove(&ticket);
                (Some(stage), share.wake_first())
            });
            stage.map_or(Poll::Pending, |stage| {
                self.stage = stage;
                Poll::Ready(())
            })
        })
        .await;
        self.call()
    }

    /// The command's number, once it has one.
    #[inline]
    pub(super) fn call(&self) -> Option<SessionCall> {
        if let Stage::Calling(call) = self.stage { Some(call) } else { None }
    }

    /// Shares a new session, and returns the number of its first command.
    pub(super) fn on_opened(&mut self, mut session: Session) -> SessionCall {
        let call = session.next_call().expect("a new session has no unanswered command");
        self.with_share(|share| {
            share.opening -= 1;
            share.open.push(session);
            ((), share.wake_first())
        });
        self.stage = Stage::Calling(call);
        call
    }

    /// The group does not know this session any more.
    pub(super) fn forget(&self, session: u64) {
        self.with_share(|share| (share.open.retain(|open| open.id() != session), None));
    }

    /// Wakes the waker that `change` returns, once the lock is released.
    fn with_share<T>(&self, change: impl FnOnce(&mut Share) -> (T, Option<Waker>)) -> T {
        let (result, waker) = change(lock(&self.sessions.0).entry(self.group).or_default());
        waker.into_iter().for_each(Waker::wake);
        result
    }
}

impl Drop for Turn<'_> {
    #[inline]
    fn drop(&mut self) {
        self.with_share(|share| {
            share.turns -= 1;
            match self.stage {
                Stage::Waiting(ticket) => _ = share.waiting.remove(&ticket),
                Stage::Opening => share.opening -= 1,
                Stage::Calling(call) => share
                    .open
                    .iter_mut()
                    .filter(|open| open.id() == call.session)
                    .for_each(|open| open.answered(call)),
            }
            ((), share.wake_first())
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn calls_beyond_the_windows_wait_in_order_and_dropped_ones_make_room() {
        let (sessions, mut turns) = (Sessions::default(), Vec::new());
        for id in 0..SESSIONS_MAX as u64 * 64 {
            let mut turn = sessions.queue(1);
            let call = block_on(turn.wait()).unwrap_or_else(|| turn.on_opened(Session::new(id / 64)));
            assert_eq!((call.session, call.sequence), (id / 64, id % 64 + 1));
            turns.push(turn);
        }
        let poll = |turn: &mut Turn<'_>| block_on(poll_once(turn.wait()));
        let [mut gone, mut first, mut second] = [(); 3].map(|()| sessions.queue(1));
        assert_eq!([&mut gone, &mut first, &mut second].map(poll), [None; 3]);
        assert_eq!(poll(&mut sessions.queue(2)), Some(None), "another range has its own sessions");
        drop((gone, turns.remove(0)));
        assert_eq!(poll(&mut second), None);
        assert_eq!(poll(&mut first), Some(Some(SessionCall { session: 0, sequence: 65, answered_below: 2 })));
        first.forget(0);
        assert_eq!(poll(&mut second), Some(None));
    }
}
