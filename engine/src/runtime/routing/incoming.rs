//! Serves the requests that another node forwards or a client sends, and delivers the messages of services.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::ErrorKind;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::{GroupId, Moment, NodeId};

use super::call::Outcome;
use super::channel::{Duplex, Ended, Outbox, PULSE_INTERVAL, QUEUE_FULL, read_from};
use super::local;
use crate::api::{Action, Completions, Error};
use crate::core::stages::Trace;
use crate::core::{ClientState, TokenTable};
use crate::ids::CoreId;
use crate::levels;
use crate::mesh::Kind;
use crate::runtime::cluster::handshake::{admit_peer, send_greeting};
use crate::runtime::executor::{clock, sleep};
use crate::runtime::identity::authenticator::Permit;
use crate::runtime::identity::handshake_io::{HandshakeFailed, within};
use crate::runtime::net::connection::Detached;
use crate::runtime::shared::node::count;
use crate::runtime::shared::peer::MessageOrder;
use crate::runtime::task::core_task::{CoreTask, LocalCore};
use crate::runtime::task::port::Port;
use crate::wire::Reject;
use crate::wire::gossip::Greeting;
use crate::wire::requests::Message;

/// The most requests of one connection that execute at once. The cores limit their bytes.
const EXECUTING_MAX: u32 = 16_384;
/// Roughly the memory of one of them, beside its payload.
const REQUEST_BYTES: usize = 512;
/// An idle connection keeps room for this many.
const REQUESTS_KEPT: usize = 64;
/// With this many unsent bytes, a batch of changes is refused. Thousands of requests may wait for the same entry, and no budget for
/// reads holds them back.
const UNSENT_CHANGES_BYTES_MAX: usize = 32 << 20;
/// How long requests outlast the end of their connection's input.
pub(super) const LINGER_MAX: Duration = Duration::from_secs(1);
/// How long reading pauses while the connection is over a limit.
pub(super) const FULL_PAUSE: Duration = Duration::from_millis(1);
/// The most traces that wait for the socket. Further ones end without it.
const TRACES_MAX: usize = 64;

/// What differs between the requests of a peer and those of a client.
pub(super) trait Origin {
    /// Whether the request may run. It may be limited first.
    fn admit(&self, _group: GroupId, _action: &mut Action, _payload: &[u8]) -> bool {
        true
    }

    /// Counts a read or a write, with the time that it took.
    fn on_answer(&self, _is_read: bool, _result: Result<Duration, Error>) {}

    /// Learns the size of an answer that no budget for reads has admitted.
    fn on_write_reply(&self, _bytes: usize) {}

    /// A request has to cross to its group's core.
    fn on_other_core(&self, _group: GroupId, _core: CoreId) {}

    /// Learns how much memory the connection holds. An error ends it.
    fn on_held(
        &self,
        _unread_bytes: usize,
        _request_bytes: usize,
        _reply_bytes: usize,
    ) -> Result<(), HandshakeFailed> {
        Ok(())
    }

    /// Whether its replies did not fit then, and are worth waiting for.
    fn holds_up_reads(&self) -> bool {
        false
    }

    /// Takes the hashes of the queries that endanger a peer.
    fn on_query_report(&self, _hashes: &[u8]) -> Result<(), HandshakeFailed> {
        Err(HandshakeFailed::Unexpected)
    }

    fn on_service_message(&self, _topic: u32, _payload: &[u8]) -> Result<(), HandshakeFailed> {
        Err(HandshakeFailed::Unexpected)
    }
}

struct PeerOrigin {
    task: Rc<CoreTask>,
    peer: NodeId,
    /// `None` if the peer is not known.
    order: Option<MessageOrder>,
}

impl Origin for PeerOrigin {
    fn on_query_report(&self, hashes: &[u8]) -> Result<(), HandshakeFailed> {
        let hashes = hashes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        if self.task.base.node.queries.on_report(self.peer, hashes) {
            tracing::warn!(
                peer = self.peer.0,
                "a query endangers a peer, and is refused here; see that node's log"
            );
        }
        Ok(())
    }

    fn on_service_message(&self, topic: u32, payload: &[u8]) -> Result<(), HandshakeFailed> {
        let order = self.order.as_ref().ok_or(HandshakeFailed::Unexpected)?;
        if !order.unless_overtaken(|| self.task.base.mail.deliver(self.peer, topic, payload)) {
            count(&self.task.base.node.counters.messages_dropped);
        }
        Ok(())
    }
}

pub(super) struct Incoming {
    core: Rc<dyn LocalCore>,
    origin: Rc<dyn Origin>,
    pub(super) outbox: Outbox<Trace>,
    client: Arc<ClientState>,
    executing: Cell<u32>,
    /// Those at the port, by the peer's id, which is also their token.
    requests: RefCell<TokenTable<Taken>>,
    /// The time for all requests that one read of the socket has brought.
    arrival: Cell<Option<Moment>>,
    unread_bytes: Cell<usize>,
    is_running: Cell<bool>,
}

/// Clears its flag when the connection's task ends, or is cancelled.
struct Running<'a>(&'a Cell<bool>);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

struct Taken {
    arrival: Moment,
    /// `None` if it is neither a read nor a write.
    is_read: Option<bool>,
}

/// Completes the handshake, and serves the connection until it ends.
pub(crate) async fn serve(task: Rc<CoreTask>, socket: Detached, greeting: Box<Greeting>, permit: Permit) {
    let (node, authenticator, peer) = (&task.base.node, permit.authenticator.clone(), greeting.hello.node);
    let handshake = async {
        let connection = socket.attach(node.settings.runtime.socket_buffer_bytes)?;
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
    let incoming = Incoming::new(task.clone(), Rc::new(PeerOrigin { task: task.clone(), peer, order }));
    // For as long as the peer would be admitted.
    let pulses = async {
        while !node.known_nodes.is_removed(peer) {
            if connection.is_plain() {
                authenticator.authenticate(&connection, peer).map_err(HandshakeFailed::Refused)?;
            }
            incoming.pulse()?;
            sleep(PULSE_INTERVAL).await;
        }
        Err(HandshakeFailed::Refused(Reject::Removed { node: peer }))
    };
    let Err(error) = pulses.or(incoming.run(&connection)).await;
    connection.shut();
    if matches!(error, HandshakeFailed::InvalidMessage(_) | HandshakeFailed::Unexpected) {
        count(&node.counters.frames_refused);
        tracing::warn!(peer = peer.0, %error, "a peer forwarded an invalid request; closing the connection");
    }
}

impl Incoming {
    pub(super) fn new(core: Rc<dyn LocalCore>, origin: Rc<dyn Origin>) -> Rc<Incoming> {
        let (outbox, executing, requests, unread_bytes) = Default::default();
        let client = core.base().node.clients.open();
        Rc::new(Incoming {
            core,
            origin,
            outbox,
            client,
            executing,
            requests,
            arrival: Cell::new(None),
            unread_bytes,
            is_running: Cell::new(true),
        })
    }

    /// Takes requests, and sends their answers.
    pub(super) async fn run(self: &Rc<Incoming>, stream: &dyn Duplex) -> Ended {
        let port = Port::open(self.core.clone()).passing_traces().for_client(self.client.clone());
        let on_unread = |bytes| {
            self.arrival.set(None);
            self.unread_bytes.set(bytes);
            self.report_memory()
        };
        let read = async {
            let take = async |message, payload: &[u8]| self.take(&port, message, payload).await;
            let Err(error) = read_from(stream, on_unread, take).await;
            // A node that stops ends the input first, and still answers what it has taken.
            let is_end =
                matches!(&error, HandshakeFailed::Io(error) if error.kind() == ErrorKind::UnexpectedEof);
            let end = clock::now().after(LINGER_MAX);
            while is_end && (self.executing.get() > 0 || self.outbox.held_bytes() > 0) && clock::now() < end {
                sleep(10 * FULL_PAUSE).await;
            }
            Err(error)
        };
        let mut write = pin!(self.outbox.write_to(stream, |trace| self.core.base().record(trace)));
        let write = poll_fn(|context| {
            let polled = write.as_mut().poll(context);
            self.note_unsent();
            polled
        });
        let _running = Running(&self.is_running);
        read.or(self.pass_answers(&port)).or(write).await
    }

    pub(super) fn pulse(&self) -> Result<(), HandshakeFailed> {
        if !self.outbox.is_full() {
            let long_runs =
                Vec::from_iter(self.client.take_long_runs().into_iter().flat_map(u64::to_le_bytes));
            self.outbox.push(&Message::Pulse { now: clock::now() }, &long_runs);
        }
        self.requests.borrow_mut().trim(REQUESTS_KEPT);
        self.report_memory()
    }

    fn report_memory(&self) -> Result<(), HandshakeFailed> {
        let requests_bytes = self.executing.get() as usize * REQUEST_BYTES;
        self.origin.on_held(self.unread_bytes.get(), requests_bytes, self.outbox.held_bytes())?;
        self.note_unsent();
        Ok(())
    }

    /// Reads wait for these counts to fall.
    fn note_unsent(&self) {
        let bytes = self.outbox.held_bytes();
        self.client.set_buffered(bytes);
        self.client.set_overdraft(if self.origin.holds_up_reads() { bytes } else { 0 });
    }

    /// Replaces an error that a node of an earlier release could not decode.
    fn known_to_peers(&self, error: Error) -> Error {
        let level = self.core.base().node.level.load(std::sync::atomic::Ordering::Acquire);
        match error {
            Error::NoRoom { .. } if level < levels::ROOM => Error::OutOfSpace { used: 0, budget: u64::MAX },
            error => error,
        }
    }

    async fn take(
        self: &Rc<Incoming>,
        port: &Port,
        message: Message,
        payload: &[u8],
    ) -> Result<(), HandshakeFailed> {
        if let Message::Service { topic } = message {
            return self.origin.on_service_message(topic, payload);
        }
        if let Message::Pulse { .. } = message {
            return self.origin.on_query_report(payload);
        }
        if let Message::Failure { id, .. } = message {
            if self.requests.borrow().get(id).is_some() {
                self.client.cancel(id);
            }
            return Ok(());
        }
        let Message::Request { id, expires, group, mut action } = message else {
            return Err(HandshakeFailed::Unexpected);
        };
        while self.outbox.is_full() || self.executing.get() >= EXECUTING_MAX {
            sleep(FULL_PAUSE).await;
            self.arrival.set(None);
        }
        self.executing.update(|count| count + 1);
        let is_admitted = self.origin.admit(group, &mut action, payload);
        let now = self.arrival.get().unwrap_or_else(clock::now);
        self.arrival.set(Some(now));
        match Kind::of(&action) {
            _ if !is_admitted => self.answer(id, Err(Error::Denied)),
            _ if now >= expires => self.answer(id, Err(Error::Unavailable)),
            Some(kind) => {
                let is_upkeep = matches!(
                    action,
                    Action::OpenSession | Action::KeepSession { .. } | Action::CloseSession { .. }
                );
                let is_read = (!is_upkeep).then_some(action.is_read());
                self.requests.borrow_mut().insert(id, Taken { arrival: now, is_read });
                let location = self.core.base().location(group);
                if let Some(location) = location.filter(|it| it.core != self.core.base().id) {
                    self.origin.on_other_core(group, location.core);
                }
                port.ask_at(location, (id, expires), group, kind, payload);
            }
            None => {
                let payload =
                    if matches!(action, Action::Maintain { .. }) { payload.to_vec() } else { Vec::new() };
                self.core.base().executor.spawn(self.clone().execute(id, group, action, payload));
            }
        }
        Ok(())
    }

    async fn execute(self: Rc<Incoming>, id: u64, group: GroupId, action: Action, payload: Vec<u8>) {
        let (is_read, is_for_changes) = (action.is_read(), matches!(action, Action::Changes { .. }));
        // A read that waits for changes ends with its connection.
        let abandoned = async {
            while !is_read || self.is_running.get() {
                sleep(LINGER_MAX).await;
            }
            Err(Error::Stopped)
        };
        match local::execute(&self.core.base().node, group, action, payload).or(abandoned).await {
            Ok(_) if is_for_changes && self.outbox.held_bytes() >= UNSENT_CHANGES_BYTES_MAX => {
                self.answer(id, Err(QUEUE_FULL));
            }
            Ok((index, reply)) => self.answer(id, Ok((index, &reply))),
            Err(error) => self.answer(id, Err(error)),
        }
    }

    async fn pass_answers(&self, port: &Port) -> Ended {
        let mut answers = Completions::default();
        loop {
            port.answers(&mut answers).await;
            self.take_traces(port);
            let now = clock::now();
            for (answer, reply) in answers.iter() {
                if let Some(Taken { arrival, is_read: Some(is_read) }) =
                    self.requests.borrow_mut().remove(answer.token)
                {
                    self.origin.on_answer(is_read, answer.result.map(|_| now.since(arrival)));
                    if !is_read {
                        self.origin.on_write_reply(reply.len());
                    }
                }
            }
            answers.errors_mut().for_each(|error| *error = self.known_to_peers(*error));
            self.executing.update(|count| count - answers.len() as u32);
            self.outbox.push_answers(&mut answers);
            self.report_memory()?;
        }
    }

    fn take_traces(&self, port: &Port) {
        while let Some(mut trace) = port.traces().pop() {
            if let Some(taken) = self.requests.borrow().get(trace.from.1) {
                trace.begin_at(taken.arrival);
            }
            let mut unsent = self.outbox.traces.borrow_mut();
            if unsent.len() < TRACES_MAX { unsent.push(trace) } else { self.core.base().record(trace) }
        }
    }

    fn answer(&self, id: u64, outcome: Outcome<'_>) {
        self.executing.update(|count| count - 1);
        self.outbox.push_answer(id, outcome.map_err(|error| self.known_to_peers(error)));
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.client.close();
        self.outbox.traces.take().into_iter().for_each(|trace| self.core.base().record(trace));
    }
}
