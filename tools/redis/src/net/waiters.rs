//! The task that serves blocking commands. It sleeps until a key changes or a timeout ends.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use futures_lite::FutureExt;
use logdrive_shard::Moment;

use super::{Server, ServerState, set_waker};
use crate::frontend::waiters::WAITERS_PER_SLICE;

impl Server {
    pub(super) async fn serve_waiters(self: Rc<Self>) {
        let mut served = 0;
        while !self.state.borrow().finished {
            let alarm = self.state.borrow().frontend.context.waits.next_alarm();
            let called = poll_fn(|context| {
                let state = &mut *self.state.borrow_mut();
                let core = &state.frontend.context;
                if state.finished
                    || core.waits.next_alarm() < alarm
                    || core.shared.room.has_news(core.core, context.waker())
                {
                    return Poll::Ready(());
                }
                state.waiters_alarm = alarm;
                set_waker(&mut state.waiters_waker, context);
                Poll::Pending
            });
            match alarm {
                Moment::NEVER => called.await,
                _ if alarm <= self.now() => {}
                _ => called.or(self.client.sleep(alarm.since(self.now()))).await,
            }
            // One waiter can wake the next for as long as there are elements.
            if served >= WAITERS_PER_SLICE {
                futures_lite::future::yield_now().await;
                served = 0;
            }
            let (now, mut state) = (self.tick_if_due(), self.state.borrow_mut());
            served += state.frontend.serve_waiters(now).max(1);
            state.flush(now);
            self.spawn_requested_tasks(&mut state);
        }
    }
}

impl ServerState {
    /// Wakes the task if it would sleep for too long.
    #[inline]
    pub(super) fn maybe_wake_waiters(&mut self) {
        let is_late = self.frontend.context.waits.next_alarm() < self.waiters_alarm;
        if let Some(waker) = self.waiters_waker.take_if(|_| is_late) {
            waker.wake();
        }
    }
}
