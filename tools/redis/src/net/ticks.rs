//! The frontend's periodic work: following the node's state, and retrying what waits.
//!
//! A timer drives the ticks only while something waits for them. Otherwise each input runs the tick that is due.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_port::limits::TICK;
use logdrive_port::net::socket;
use logdrive_shard::Moment;

use super::{Server, presence, set_waker};
use crate::backend::Topology;

/// The time between ticks while no request arrives and nothing waits for one. Waking up is most of what an idle node costs.
const TICK_RESTING: Duration = Duration::from_millis(250);
/// The time between ticks while a request is parked.
const TICK_PARKED: Duration = Duration::from_millis(2);

impl Server {
    /// The tick task.
    pub(super) async fn tick_until_stopped(self: Rc<Self>) {
        while !self.client.is_stopping() {
            self.tick();
            self.rest().await;
            let pause = if self.state.borrow().frontend.is_waiting() { TICK_PARKED } else { TICK };
            if self.state.borrow().frontend.needs_ticks() {
                self.client.sleep(pause).await;
            }
        }
    }

    /// Waits until something needs ticks, or for about [`TICK_RESTING`].
    async fn rest(&self) {
        let needed = poll_fn(|context| {
            let mut state = self.state.borrow_mut();
            if state.frontend.needs_ticks() {
                return Poll::Ready(());
            }
            set_waker(&mut state.tick_waker, context);
            Poll::Pending
        });
        needed.or(self.client.sleep_coarse(TICK_RESTING)).await;
    }

    /// Call this before handling input. Returns the time.
    pub(super) fn tick_if_due(self: &Rc<Self>) -> Moment {
        let now = self.now();
        if now >= self.ticked_at.get().after(TICK) {
            self.tick();
        }
        now.max(self.ticked_at.get())
    }

    pub(super) fn tick(self: &Rc<Self>) {
        let (now, mut state) = (self.now(), self.state.borrow_mut());
        self.ticked_at.set(now);
        let epoch = self.client.nodes_epoch();
        if epoch != state.nodes_epoch {
            state.nodes_epoch = epoch;
            let (me, groups) = (self.client.node(), self.client.groups());
            if let Some(topology) =
                Topology::new(self.cluster, me, &self.client.nodes(), &self.replicas, groups)
            {
                state.frontend.context.set_topology(topology);
            }
        }
        state.follow_catalog();
        let context = &mut state.frontend.context;
        context.measure_memory_with(|_| Some(logdrive_port::memory::recent_bytes()));
        context.follow_time(now);
        context.shared.hub.set_dropped_between_nodes(self.client.messages_dropped());
        let (reported, plain_links) = (&self.security.counters.plain_peer_links, self.client.plain_links());
        // A store at every tick would take the cache line from all other cores.
        if reported.load(Ordering::Relaxed) != plain_links {
            reported.store(plain_links, Ordering::Relaxed);
        }
        if state.frontend.needs_ticks() {
            let super::ServerState { frontend, sockets, .. } = &mut *state;
            let has_input =
                |key: u32| sockets[key as usize].as_ref().is_some_and(|it| socket::has_input(&it.stream));
            frontend.on_tick(now, |key| presence(sockets, key), has_input);
            state.flush(now);
        }
        self.spawn_requested_tasks(&mut state);
    }
}
