//! The task that runs a core's slices of publish and subscribe, and takes the messages of other nodes.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use super::{Server, set_waker};
use crate::pubsub::PEER_TOPIC;

impl Server {
    pub(super) async fn deliver_messages(self: Rc<Self>) {
        let shared = self.state.borrow().frontend.context.shared.clone();
        let (inbox, node) = (shared.hub.inbox(self.client.core().0.into()), shared.clone());
        let _listener =
            self.client.on_message(PEER_TOPIC, move |_, payload| node.hub.on_peer_message(payload));
        loop {
            let has_work = poll_fn(|context| {
                let mut state = self.state.borrow_mut();
                if state.finished {
                    return Poll::Ready(false);
                }
                set_waker(&mut state.deliveries_waker, context);
                inbox.poll(context).map(|()| true)
            });
            if !has_work.await {
                return;
            }
            self.run_slice(|| inbox.signal());
            futures_lite::future::yield_now().await;
        }
    }

    fn run_slice(self: &Rc<Self>, on_more: impl FnOnce()) {
        let (now, mut state) = (self.tick_if_due(), self.state.borrow_mut());
        if state.frontend.deliver(now) {
            on_more();
        }
        state.flush(now);
        self.spawn_requested_tasks(&mut state);
    }
}
