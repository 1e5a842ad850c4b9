//! Serves the requests that another node forwards, and delivers the messages of its services.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::NodeId;

use super::channel::{Ended, Outbox, PULSE_INTERVAL, read_from};
use super::local::Local;
use crate::api::{Action, Error};
use crate::levels;
use crate::runtime::cluster::handshake::{admit_peer, send_greeting};
use crate::runtime::executor::{clock, sleep};
use crate::runtime::identity::authenticator::{Authenticator, Permit};
use crate::runtime::identity::handshake_io::{HandshakeFailed, within};
use crate::runtime::net::connection::{Connection, Detached};
use crate::runtime::shared::node::count;
use crate::runtime::shared::peer::MessageOrder;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::Reject;
use crate::wire::gossip::Greeting;
use crate::wire::requests::Message;

/// The most requests of one connection that execute at once. The cores limit their bytes.
const EXECUTING_MAX: u32 = 16_384;
/// How long reading pauses while the connection is over a limit.
const FULL_PAUSE: Duration = Duration::from_millis(1);

struct Incoming {
    task: Rc<CoreTask>,
    local: Rc<Local>,
    outbox: Outbox,
    executing: Cell<u32>,
    peer: NodeId,
    /// `None` if the peer is not known.
    order: Option<MessageOrder>,
}

/// Completes the handshake, and serves the connection until it ends.
pub(super) async fn serve(
    task: Rc<CoreTask>,
    local: Rc<Local>,
    socket: Detached,
    greeting: Box<Greeting>,
    permit: Permit,
) {
    let (node, authenticator, peer) = (&task.base.node, permit.authenticator.clone(), greeting.hello.node);
    let handshake = async {
        let connection = socket.attach(&node.settings.runtime)?;
        admit_peer(&task, &authenticator, &connection, &greeting, None).await?;
        // Before the greeting, without which the peer sends nothing.
        let order = node.peer(peer).map(|peer| peer.on_connection(greeting.hello.core));
        send_greeting(&task, &authenticator, &connection, (peer, greeting.hello.core), false).await?;
        Ok((connection, order))
    };
    let (connection, order) = match within(node.settings.runtime.handshake_timeout, handshake).await {
        Ok(admitted) => admitted,
        Err(error) => {
            count(&node.counters.handshakes_failed);
            return tracing::debug!(peer = peer.0, %error, "refused a connection for forwarded requests");
        }
    };
    drop(permit);
    let incoming = Rc::new(Incoming {
        task: task.clone(),
        local,
        outbox: Outbox::default(),
        executing: Cell::new(0),
        peer,
        order,
    });
    let Err(error) = incoming
        .pulse(&authenticator, &connection, peer)
        .or(read_from(&connection, async |message, payload| incoming.take(message, payload).await))
        .or(incoming.outbox.write_to(&connection))
        .await;
    connection.shut();
    if matches!(error, HandshakeFailed::InvalidMessage(_) | HandshakeFailed::Unexpected) {
        count(&node.counters.frames_refused);
        tracing::warn!(peer = peer.0, %error, "a peer forwarded an invalid request; closing the connection");
    }
}

impl Incoming {
    /// Sends pulses for as long as the peer would be admitted.
    async fn pulse(&self, authenticator: &Authenticator, connection: &Connection, peer: NodeId) -> Ended {
        while !self.task.base.node.known_nodes.is_removed(peer) {
            if connection.is_plain() {
                authenticator.authenticate(connection, peer).map_err(HandshakeFailed::Refused)?;
            }
            if !self.outbox.is_full() {
                self.outbox.push(&Message::Pulse { now: clock::now() }, &[]);
            }
            sleep(PULSE_INTERVAL).await;
        }
        Err(HandshakeFailed::Refused(Reject::Removed { node: peer }))
    }

    /// Replaces an error that a node of an earlier release could not decode.
    fn known_to_peers(&self, error: Error) -> Error {
        let level = self.task.base.node.level.load(std::sync::atomic::Ordering::Acquire);
        match error {
            Error::NoRoom { .. } if level < levels::ROOM => Error::OutOfSpace { used: 0, budget: u64::MAX },
            error => error,
        }
    }

    async fn take(self: &Rc<Incoming>, message: Message, payload: &[u8]) -> Result<(), HandshakeFailed> {
        if let (Message::Service { topic }, Some(order)) = (&message, &self.order) {
            if !order.unless_overtaken(|| self.task.base.mail.deliver(self.peer, *topic, payload)) {
                count(&self.task.base.node.counters.messages_dropped);
            }
            return Ok(());
        }
        let Message::Request { id, expires, group, action } = message else {
            return Err(HandshakeFailed::Unexpected);
        };
        while self.outbox.is_full() || self.executing.get() >= EXECUTING_MAX {
            sleep(FULL_PAUSE).await;
        }
        self.executing.update(|count| count + 1);
        let (incoming, payload) = (self.clone(), payload.to_vec());
        let is_read = matches!(action, Action::Read { .. });
        self.task.base.executor.spawn(async move {
            let outcome = match clock::now() < expires {
                true => incoming.local.execute(group, action, &payload).await,
                false => Err(Error::Unavailable),
            };
            let outcome = outcome.map_err(|error| incoming.known_to_peers(error));
            incoming.executing.update(|count| count - 1);
            incoming.outbox.push_answer(id, outcome, is_read);
        });
        Ok(())
    }
}
