//! Serves a client that is no node: its login, its rights and its share of the memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::{GroupId, NodeId};

use super::channel::{Duplex, Ended, IoFuture, Outbox, PULSE_INTERVAL};
use super::incoming::{Incoming, Origin};
use super::overdraft::Overdraft;
use super::relay::Relay;
use crate::api::{Action, Error, ReadPolicy};
use crate::ids::CoreId;
use crate::runtime::executor::{clock, sleep};
use crate::runtime::identity::handshake_io::{HandshakeFailed, within};
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::LocalCore;
use crate::wire::handshake::HandshakeError;
use crate::wire::requests::{
    GroupCores, ListedNode, Message, REPLY_BYTES_MAX, Target, VERSION_WITH_CANCELS, VERSION_WITH_CLIENTS,
    VERSION_WITH_TARGETS, Welcome,
};

/// The largest login, and the room beside the payload of a request.
const SMALL_BYTES_MAX: usize = 4 << 10;
/// The longest that a local read waits for its index. Meanwhile it takes room from other clients.
const READ_WAIT_MAX: Duration = Duration::from_secs(5);
/// A write shows progress only when it returns, so that of an overdrawn client goes in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;
/// So does a larger write than this, because the client may become overdrawn meanwhile.
const WHOLE_WRITE_BYTES_MAX: usize = 512 << 10;
/// A client learns the cores of its groups once this many requests have crossed between two pulses. Fewer are not worth a connection.
const CROSSINGS_MIN: u32 = 16;
/// The most that are noted in that time.
const CROSSINGS_MAX: u32 = 256;

/// What the program that listens for clients knows about one of them.
pub trait Gatekeeper {
    /// Checks a login. The user is empty if the client has none. An error is sent to the client, which tries again unless that is
    /// `PermissionDenied`.
    fn log_in<'a>(&'a self, user: &'a [u8], password: &'a [u8]) -> IoFuture<'a, ()>;
    /// How long the login may take.
    fn login_timeout(&self) -> Duration;
    /// Whether the login still holds. Asked ten times a second.
    fn is_admitted(&self) -> bool;
    /// Whether the client may send this request.
    fn permits(&self, group: GroupId, action: &Action, payload: &[u8]) -> bool;
    /// Counts a read or a write, with the time that it took.
    fn on_answer(&self, is_read: bool, result: Result<Duration, Error>);
    /// Notes the memory that the connection holds now. False disconnects it.
    fn hold(&self, bytes: usize) -> bool;
    /// The catalog's group, once there is one.
    fn catalog(&self) -> Option<GroupId>;
    /// Whether the groups are key ranges.
    fn has_keys(&self) -> bool;
    /// The nodes of this one's region, and the nodes that it does not hear.
    fn reach(&self) -> [Vec<NodeId>; 2];
    /// Whether the node can afford further connections for this client, to cores or through a relay.
    fn has_room(&self) -> bool {
        false
    }
}

struct Client {
    gatekeeper: Rc<dyn Gatekeeper>,
    message_bytes_max: usize,
    /// `None` while its replies fit.
    overdraft: RefCell<Option<Overdraft>>,
    slow_shares_bytes: Arc<AtomicUsize>,
    /// The replies to its writes since all replies last fitted.
    write_reply_bytes: Cell<usize>,
    /// The requests that have crossed to another core since the last pulse, and where to.
    crossings: RefCell<(u32, BTreeMap<GroupId, CoreId>)>,
}

/// A client's connection, which notes the progress of its writes while the client is overdrawn.
struct Metered<'a> {
    stream: &'a dyn Duplex,
    client: &'a Client,
}

/// Serves a connection that began with `received`, until it ends. If it has a target, all of that is in `received`.
pub(crate) async fn serve(
    core: Rc<dyn LocalCore>,
    stream: &dyn Duplex,
    mut received: Vec<u8>,
    gatekeeper: Rc<dyn Gatekeeper>,
) -> io::Error {
    let target = Target::decode(&received).inspect(|_| drop(received.drain(..Target::BYTES)));
    let serve = async {
        let version = within(gatekeeper.login_timeout(), log_in(stream, received, &*gatekeeper)).await?;
        let node = &core.base().node;
        let message_bytes_max = node.settings.core.payload_bytes_max as usize + SMALL_BYTES_MAX;
        let client = Client {
            gatekeeper: gatekeeper.clone(),
            message_bytes_max,
            overdraft: RefCell::default(),
            slow_shares_bytes: node.slow_shares_bytes.clone(),
            write_reply_bytes: Cell::new(0),
            crossings: RefCell::default(),
        };
        if let Some(target) = target.filter(|target| target.node != node.settings.node) {
            return Box::pin(relay(&*core, stream, &client, target.node, version)).await;
        }
        let client = Rc::new(client);
        let incoming = Incoming::new(core.clone(), client.clone());
        let pulse = || {
            let (crossings, cores) = client.crossings.take();
            if version >= VERSION_WITH_TARGETS && crossings >= CROSSINGS_MIN && gatekeeper.has_room() {
                let (message, data) = GroupCores(Vec::from_iter(cores)).encode();
                incoming.outbox.push(&message, &data);
            }
            incoming.pulse()
        };
        let metered = Metered { stream, client: &client };
        inform(&incoming.outbox, node, &*gatekeeper, version, pulse).or(incoming.run(&metered)).await
    };
    match serve.await {
        Err(HandshakeFailed::Io(error)) => error,
        Err(error) => io::Error::new(io::ErrorKind::InvalidData, error.to_string()),
    }
}

async fn relay(
    core: &dyn LocalCore,
    stream: &dyn Duplex,
    client: &Client,
    to: NodeId,
    version: u16,
) -> Ended {
    let node = &core.base().node;
    let dialled = match client.gatekeeper.has_room() {
        true => Relay::dial(core.base(), to).await,
        false => Err(io::Error::other("too many connections").into()),
    };
    let relay = match dialled {
        Ok(relay) => relay,
        Err(error) => {
            return refuse(stream, io::Error::other(format!("cannot relay to node {to}: {error}"))).await;
        }
    };
    // The pulses are the other node's.
    let check = || match node.known_nodes.is_removed(to) {
        true => Err(io::Error::other("its target was removed").into()),
        false => relay.report_memory(client),
    };
    let metered = Metered { stream, client };
    inform(&relay.to_client, node, &*client.gatekeeper, version.min(relay.version), check)
        .or(relay.run(&metered, client))
        .await
}

/// Returns the frame version that both speak.
async fn log_in(
    stream: &dyn Duplex,
    mut received: Vec<u8>,
    gatekeeper: &dyn Gatekeeper,
) -> Result<u16, HandshakeFailed> {
    while Message::complete_len(&received)?.is_none() {
        let mut chunk = vec![0; SMALL_BYTES_MAX.saturating_sub(received.len())];
        if chunk.is_empty() {
            return Err(too_long(received.len(), SMALL_BYTES_MAX));
        }
        match stream.read(&mut chunk).await? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            count => received.extend_from_slice(&chunk[..count]),
        }
    }
    let verdict = match Message::decode(&received)? {
        (Message::Login { version: version @ VERSION_WITH_CLIENTS.., user }, password) => {
            gatekeeper.log_in(&user, password).await.map(|()| version.min(VERSION_WITH_CANCELS))
        }
        (Message::Login { version, .. }, _) => {
            let reason = format!("the client speaks frame version {version}, which is too old: upgrade it");
            Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
        }
        _ => return Err(HandshakeFailed::Unexpected),
    };
    match verdict {
        Ok(version) => Ok(version),
        Err(reason) => refuse(stream, reason).await,
    }
}

async fn refuse<T>(stream: &dyn Duplex, reason: io::Error) -> Result<T, HandshakeFailed> {
    let mut refusal = Vec::new();
    let is_final = reason.kind() == io::ErrorKind::PermissionDenied;
    Message::Refused { is_final }.encode(reason.to_string().as_bytes(), &mut refusal);
    stream.write_all(refusal).await?;
    Err(reason.into())
}

/// Sends a welcome at first and after each change, and pulses for as long as the login holds.
async fn inform<T>(
    outbox: &Outbox<T>,
    node: &Node,
    gatekeeper: &dyn Gatekeeper,
    version: u16,
    pulse: impl Fn() -> Result<(), HandshakeFailed>,
) -> Ended {
    let mut told = None;
    while gatekeeper.is_admitted() {
        let (level, catalog) = (node.level.load(Ordering::Acquire), gatekeeper.catalog());
        let recoveries = node.recoveries().clone();
        let state = (node.known_nodes.epoch(), level, catalog, gatekeeper.reach(), recoveries.clone());
        if told.as_ref() != Some(&state) {
            let [near, unheard] = told.insert(state).3.clone();
            let (settings, nodes) = (&node.settings, node.known_nodes.nodes());
            let listed =
                nodes.iter().filter(|it| !it.client.is_empty() && !node.known_nodes.is_removed(it.node));
            let welcome = Welcome {
                version,
                cluster: settings.cluster,
                node: settings.node,
                level,
                payload_bytes_max: settings.core.payload_bytes_max,
                election_timeout: settings.core.shard.election_base,
                catalog,
                has_keys: gatekeeper.has_keys(),
                nodes: listed
                    .map(|it| ListedNode { node: it.node, address: it.client.clone().into() })
                    .collect(),
                removed: node.known_nodes.removed(),
                near,
                unheard,
                recoveries,
            };
            outbox.push(&Message::Welcome { welcome: Box::new(welcome) }, &[]);
        }
        pulse()?;
        sleep(PULSE_INTERVAL).await;
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "its login no longer holds").into())
}

impl Duplex for Metered<'_> {
    fn read<'a>(&'a self, buffer: &'a mut [u8]) -> IoFuture<'a, usize> {
        self.stream.read(buffer)
    }

    fn write_all(&self, bytes: Vec<u8>) -> IoFuture<'_, ()> {
        self.stream.write_all(bytes)
    }

    fn write_from<'a>(&'a self, bytes: &'a mut Vec<u8>) -> IoFuture<'a, ()> {
        if bytes.len() <= WHOLE_WRITE_BYTES_MAX && !self.client.is_overdrawn() {
            return self.stream.write_from(bytes);
        }
        Box::pin(self.write_in_pieces(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn write_vectored<'a>(&'a self, slices: &'a [IoSlice<'a>]) -> IoFuture<'a, usize> {
        let write = self.stream.write_vectored(slices);
        if !self.client.is_overdrawn() {
            return write;
        }
        Box::pin(async move { write.await.inspect(|count| self.client.on_taken(*count)) })
    }
}

impl Metered<'_> {
    async fn write_in_pieces(&self, bytes: &[u8]) -> io::Result<()> {
        let mut buffer = Vec::new();
        for piece in bytes.chunks(PIECE_BYTES) {
            piece.clone_into(&mut buffer);
            self.stream.write_from(&mut buffer).await?;
            self.client.on_taken(piece.len());
        }
        Ok(())
    }
}

impl Client {
    fn is_overdrawn(&self) -> bool {
        self.overdraft.borrow().is_some()
    }

    fn on_taken(&self, bytes: usize) {
        if let Some(overdraft) = self.overdraft.borrow_mut().as_mut() {
            overdraft.on_taken(clock::now(), bytes);
        }
    }
}

impl Origin for Client {
    fn admit(&self, group: GroupId, action: &mut Action, payload: &[u8]) -> bool {
        if let Action::Read { policy: ReadPolicy::Local { max_wait, .. } } = action {
            *max_wait = READ_WAIT_MAX.min(*max_wait);
        }
        !matches!(action, Action::Maintain { .. }) && self.gatekeeper.permits(group, action, payload)
    }

    fn on_answer(&self, is_read: bool, result: Result<Duration, Error>) {
        self.gatekeeper.on_answer(is_read, result);
    }

    fn on_write_reply(&self, bytes: usize) {
        self.write_reply_bytes.update(|sum| sum + bytes);
    }

    fn on_other_core(&self, group: GroupId, core: CoreId) {
        let (count, cores) = &mut *self.crossings.borrow_mut();
        if *count < CROSSINGS_MAX {
            *count += 1;
            cores.insert(group, core);
        }
    }

    fn holds_up_reads(&self) -> bool {
        self.overdraft.borrow().as_ref().is_some_and(|overdraft| !overdraft.is_slow)
    }

    fn on_held(
        &self,
        unread_bytes: usize,
        request_bytes: usize,
        reply_bytes: usize,
    ) -> Result<(), HandshakeFailed> {
        if unread_bytes > self.message_bytes_max {
            return Err(too_long(unread_bytes, self.message_bytes_max));
        }
        let held = unread_bytes + request_bytes + reply_bytes;
        if self.gatekeeper.hold(held) {
            self.overdraft.take();
            self.write_reply_bytes.set(0);
            return Ok(());
        }
        let (now, mut overdraft) = (clock::now(), self.overdraft.borrow_mut());
        let overdraft = overdraft.get_or_insert_with(|| Overdraft::new(now, self.slow_shares_bytes.clone()));
        // Its further reads wait, but nothing holds back the replies to its writes.
        let may_wait = overdraft.goes_on(now, reply_bytes)
            && reply_bytes.min(self.write_reply_bytes.get()) <= REPLY_BYTES_MAX;
        if !(may_wait && self.gatekeeper.hold(held - reply_bytes)) {
            let reason = format!(
                "its requests and unread replies take {held} bytes, and the memory for clients is used up"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason).into());
        }
        Ok(())
    }
}

fn too_long(len: usize, limit: usize) -> HandshakeFailed {
    HandshakeError::TooLong { len: len as u64, limit: limit as u64 }.into()
}
