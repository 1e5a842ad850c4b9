//! Serves the requests that another node forwards, and delivers the messages of its services.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::{GroupId, NodeId};

use super::call::Outcome;
use super::channel::{Ended, Outbox, PULSE_INTERVAL, read_from};
use super::local;
use crate::api::{Action, Completions, Error};
use crate::levels;
use crate::mesh::Kind;
use crate::runtime::cluster::handshake::{admit_peer, send_greeting};
use crate::runtime::executor::{clock, sleep};
use crate::runtime::identity::authenticator::{Authenticator, Permit};
use crate::runtime::identity::handshake_io::{HandshakeFailed, within};
use crate::runtime::net::connection::{Connection, Detached};
use crate::runtime::shared::node::count;
use crate::runtime::shared::peer::MessageOrder;
use crate::runtime::task::core_task::CoreTask;
use crate::runtime::task::port::Port;
use crate::wire::Reject;
use crate::wire::gossip::Greeting;
use crate::wire::requests::Message;

/// The most requests of one connection that execute at once. The cores limit their bytes.
const EXECUTING_MAX: u32 = 16_384;
/// How long reading pauses while the connection is over a limit.
const FULL_PAUSE: Duration = Duration::from_millis(1);

struct Incoming {
    task: Rc<CoreTask>,
    outbox: Outbox,
    executing: Cell<u32>,
    peer: NodeId,
    /// `None` if the peer is not known.
    order: Option<MessageOrder>,
}

/// The ports of one connection. A token is the peer's id for the request, so nothing is kept here for each.
struct Ports {
    /// Apart, because only their replies may be dropped.
    reads: Port,
    others: Port,
}

/// Completes the handshake, and serves the connection until it ends.
pub(super) async fn serve(task: Rc<CoreTask>, socket: Detached, greeting: Box<Greeting>, permit: Permit) {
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
        outbox: Outbox::default(),
        executing: Cell::new(0),
        peer,
        order,
    });
    let ports = Ports { reads: Port::open(task.clone()), others: Port::open(task.clone()) };
    let Err(error) = incoming
        .pulse(&authenticator, &connection, peer)
        .or(read_from(&connection, async |message, payload| incoming.take(&ports, message, payload).await))
        .or(incoming.pass_answers(&ports.others, false))
        .or(incoming.pass_answers(&ports.reads, true))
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

    async fn take(
        self: &Rc<Incoming>,
        ports: &Ports,
        message: Message,
        payload: &[u8],
    ) -> Result<(), HandshakeFailed> {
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
        match Kind::of(&action) {
            _ if clock::now() >= expires => self.answer(id, Err(Error::Unavailable), false),
            Some(kind @ Kind::Read(_)) => ports.reads.ask(id, group, kind, payload),
            Some(kind) => ports.others.ask(id, group, kind, payload),
            None => self.task.base.executor.spawn(self.clone().execute(id, group, action, payload.to_vec())),
        }
        Ok(())
    }

    async fn execute(self: Rc<Incoming>, id: u64, group: GroupId, action: Action, payload: Vec<u8>) {
        let is_read = action.is_read();
        match local::execute(&self.task.base.node, group, action, payload).await {
            Ok((index, reply)) => self.answer(id, Ok((index, &reply)), is_read),
            Err(error) => self.answer(id, Err(error), false),
        }
    }

    async fn pass_answers(&self, port: &Port, are_reads: bool) -> Ended {
        let mut answers = Completions::default();
        loop {
            port.answers(&mut answers).await;
            for (answer, reply) in answers.iter() {
                self.answer(answer.token, answer.result.map(|index| (index, reply)), are_reads);
            }
        }
    }

    fn answer(&self, id: u64, outcome: Outcome<'_>, is_read: bool) {
        self.executing.update(|count| count - 1);
        self.outbox.push_answer(id, outcome.map_err(|error| self.known_to_peers(error)), is_read);
    }
}
