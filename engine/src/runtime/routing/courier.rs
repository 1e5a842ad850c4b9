//! Carries a core's messages between services to one node.
//!
//! They have a connection of their own, so that a flood of them delays no forwarded request. Nothing is sent twice: what a failed
//! connection was writing, or a failed dial was for, is dropped.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_lite::FutureExt;

use super::channel::{Ended, PULSE_INTERVAL, read_from};
use super::dial::connect;
use super::outgoing::IDLE_MAX;
use crate::runtime::executor::notify::yield_once;
use crate::runtime::executor::sleep;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::handshake_io::{HandshakeFailed, within};
use crate::runtime::net::connection::Connection;
use crate::runtime::net::tls::TlsMode;
use crate::runtime::task::core_task::CoreTask;
use crate::runtime::task::mail::Mailbag;
use crate::wire::requests::{Message, VERSION_WITH_MESSAGES};

/// The silence that ends a connection. Nobody waits for an answer, so it can outlast a peer's stall.
const SILENCE_MAX: Duration = Duration::from_secs(5);

struct Courier {
    task: Rc<CoreTask>,
    authenticator: Arc<Authenticator>,
    bag: Rc<Mailbag>,
    /// The messages that were taken from the bag and are not written yet.
    in_hand: Cell<u64>,
    is_used: Cell<bool>,
}

/// Starts a courier for each node that this core has messages for.
pub(super) async fn dispatch(task: Rc<CoreTask>, authenticator: Arc<Authenticator>) {
    loop {
        for bag in task.base.mail.new_bags().await {
            let (in_hand, is_used) = Default::default();
            let courier =
                Courier { task: task.clone(), authenticator: authenticator.clone(), bag, in_hand, is_used };
            task.base.executor.spawn(courier.run());
        }
    }
}

impl Courier {
    async fn run(self) {
        let (node, peer) = (&self.task.base.node, &self.bag.peer);
        let runtime = &node.settings.runtime;
        let mut failures = 0;
        while !node.known_nodes.is_removed(peer.node) {
            // Later messages get a dial of their own: the peer may have come up just after this one.
            let first = self.next_batch().await;
            let dial = connect(&self.task, &self.authenticator, peer, failures);
            let error = match within(runtime.handshake_timeout, dial).await {
                Ok((connection, VERSION_WITH_MESSAGES..)) => {
                    failures = 0;
                    let error = self.carry(&connection, first).await;
                    connection.shut();
                    error
                }
                Ok(_) => HandshakeFailed::Unexpected,
                Err(error) => {
                    failures += 1;
                    error
                }
            };
            if failures == 1 {
                tracing::info!(peer = peer.node.0, %error, "cannot reach a peer; dropping the messages for it");
            }
            node.counters.messages_dropped.fetch_add(self.in_hand.take(), Ordering::Relaxed);
            sleep(runtime.dial_backoff_min).await;
        }
        node.counters.messages_dropped.fetch_add(self.bag.take().1, Ordering::Relaxed);
        self.task.base.mail.forget(&self.bag);
    }

    async fn next_batch(&self) -> Vec<u8> {
        while self.bag.is_empty() {
            self.bag.filled.notified().await;
        }
        let (bytes, messages) = self.bag.take();
        self.in_hand.set(messages);
        bytes
    }

    /// Returns why the connection has ended.
    async fn carry(&self, connection: &Connection, first: Vec<u8>) -> HandshakeFailed {
        let pulses = read_from(
            connection,
            |_| Ok(()),
            async |message, _| match message {
                Message::Pulse { .. } => Ok(()),
                _ => Err(HandshakeFailed::Unexpected),
            },
        );
        let Err(error) = pulses.or(self.write(connection, first)).or(self.watch(connection)).await;
        error
    }

    async fn write(&self, connection: &Connection, mut batch: Vec<u8>) -> Ended {
        loop {
            connection.write_all(batch).await?;
            self.in_hand.set(0);
            self.is_used.set(true);
            yield_once().await;
            batch = self.next_batch().await;
        }
    }

    /// Ends a connection that is silent or no longer needed. A pause of this process counts as only one interval.
    async fn watch(&self, connection: &Connection) -> Ended {
        let (mut silent, mut idle) = (Duration::ZERO, Duration::ZERO);
        while silent < SILENCE_MAX {
            let before = connection.received_bytes();
            sleep(PULSE_INTERVAL).await;
            let longer_if = |is_so, time| if is_so { time + PULSE_INTERVAL } else { Duration::ZERO };
            silent = longer_if(connection.received_bytes() == before, silent);
            idle = longer_if(!self.is_used.take(), idle);
            let needs_tls = connection.is_plain() && self.authenticator.tls_from(TlsMode::Dial).is_some();
            let is_removed = self.task.base.node.known_nodes.is_removed(self.bag.peer.node);
            if is_removed || (needs_tls || idle >= IDLE_MAX) && self.in_hand.get() == 0 {
                return Err(io::Error::other("no longer needed").into());
            }
        }
        Err(io::Error::from(io::ErrorKind::TimedOut).into())
    }
}
