//! Connections between the cores of different nodes: accepting, the handshake, what becomes of a link. `dial` is the other end.
//!
//! One connection per pair of cores. Core 0 accepts for its node, reads who is meant, and hands the socket over.

use std::future::Future;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use glommio::net::TcpListener;
use logdrive_shard::NodeId;

use crate::api::StateMachine;
use crate::core::{CoreId, Event};
use crate::node::{LEVEL_MAX, LEVEL_MIN, versions_at};
use crate::wire::Versions;
use crate::wire::handshake::{
    HANDSHAKE_HEADER_LEN, HELLO_BYTES_MAX, Handshake, HandshakeError, Hello, Reject, handshake_len,
};
use crate::wire::news::{Introduction, News, ToldNode};

use super::cell::CoreCell;
use super::clock;
use super::connection::{Connection, Detached};
use super::dial::dial;
use super::fd;
use super::identity::{LearnError, Memory, NotSaved};
use super::inbox::Item;
use super::links::{Link, LinkEnd, run_link};
use super::news;
use super::notify::yield_once;
use super::settings::PeerAddress;
use super::shared::{Peer, count};
use super::strangers::{Stranger, Strangers};
use super::throttle::LogThrottle;
use super::tls::{PeerTls, TLS_FIRST_BYTE, TlsMode};

/// What the connections of all cores of a node share.
pub(crate) struct Connector {
    pub(crate) memory: Memory,
    handshakes: AtomicU32,
    tls: Option<Arc<dyn PeerTls>>,
    refusals: LogThrottle,
}

impl Connector {
    pub(crate) fn new(memory: Memory, tls: Option<Arc<dyn PeerTls>>) -> Connector {
        Connector { memory, handshakes: AtomicU32::new(0), tls, refusals: LogThrottle::default() }
    }

    /// The node's TLS, if it has reached `mode`.
    pub(crate) fn tls_from(&self, mode: TlsMode) -> Option<&dyn PeerTls> {
        self.tls.as_deref().filter(|tls| tls.mode() >= mode)
    }

    /// Runs the TLS handshake on a dialled connection, if the mode asks for it.
    pub(crate) async fn secure_dialled(&self, connection: &mut Connection, node: NodeId) -> io::Result<()> {
        match self.tls_from(TlsMode::Dial) {
            Some(tls) => connection.dial_tls(tls, node).await,
            None => Ok(()),
        }
    }

    /// Reads the greeting of an accepted connection, after a TLS handshake if the first byte announces one.
    async fn receive_first(
        &self,
        connection: &mut Connection,
        header: Vec<u8>,
    ) -> Result<Greeting, HandshakeFailed> {
        if header[0] != TLS_FIRST_BYTE {
            return Greeting::decode(&read_body(connection, header, HELLO_BYTES_MAX).await?);
        }
        let Some(tls) = self.tls_from(TlsMode::Accept) else {
            return Err(refuse(connection, Reject::TlsOff).await);
        };
        connection.accept_tls(tls, header).await?;
        receive_greeting(connection).await
    }

    /// Checks that a connection may speak for `node`. Nothing that it says is believed before this.
    fn authenticate(&self, connection: &Connection, node: NodeId) -> Result<(), Reject> {
        if connection.is_plain() && self.tls_from(TlsMode::Require).is_some() {
            return Err(Reject::TlsRequired);
        }
        if connection.may_be(node) { Ok(()) } else { Err(Reject::WrongCertificate { node }) }
    }
}

/// One of the accepted connections whose handshake is under way.
pub(crate) struct Permit {
    connector: Arc<Connector>,
}

impl Permit {
    fn take(connector: &Arc<Connector>, max: u32) -> Option<Permit> {
        if connector.handshakes.fetch_add(1, Ordering::AcqRel) >= max {
            connector.handshakes.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        Some(Permit { connector: connector.clone() })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.connector.handshakes.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The first message of each side.
pub(crate) struct Greeting {
    pub(crate) hello: Hello,
    /// `None` from programs that do not know it.
    pub(crate) introduction: Option<Introduction>,
}

impl Greeting {
    fn decode(bytes: &[u8]) -> Result<Greeting, HandshakeFailed> {
        match Handshake::decode(bytes)? {
            Handshake::Hello(hello) => Ok(Greeting { hello, introduction: Introduction::behind(bytes) }),
            Handshake::Reject(reject) => Err(HandshakeFailed::RefusedByPeer(reject)),
            Handshake::Groups(_) => Err(HandshakeFailed::Unexpected),
        }
    }
}

/// Why a handshake did not end in a link.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeFailed {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Garbage(#[from] HandshakeError),
    #[error("an unexpected message")]
    Unexpected,
    #[error("{0}")]
    NotSaved(#[from] NotSaved),
    #[error("{0}")]
    NotLearned(#[from] LearnError),
    #[error("no answer in time")]
    TimedOut,
    #[error("we refuse: {0}")]
    Refused(Reject),
    #[error("the other side refuses: {0}")]
    RefusedByPeer(Reject),
}

/// Begins to accept and to dial.
pub(crate) fn start<M: StateMachine>(
    cell: &Rc<CoreCell<M>>,
    connector: &Arc<Connector>,
    listener: Option<std::net::TcpListener>,
) {
    if let Some(listener) = listener {
        let listener = fd::listener(listener);
        cell.base.tasks.spawn(accept(cell.clone(), connector.clone(), listener));
    }
    for peer in cell.base.node.peers() {
        dial(cell, connector, peer);
    }
}

// -- accepting --------------------------------------------------------------------------------------------------------

/// A pause after accept failed (out of descriptors, most likely).
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

async fn accept<M: StateMachine>(cell: Rc<CoreCell<M>>, connector: Arc<Connector>, listener: TcpListener) {
    let counters = &cell.base.node.counters;
    let mut strangers = Strangers::default();
    loop {
        let socket = match listener.accept().await {
            Ok(stream) => fd::socket_of(&stream),
            Err(error) => Err(error.into()),
        };
        let socket = match socket {
            Ok(socket) => socket,
            Err(error) => {
                if connector.refusals.admit(clock::now()).is_some() {
                    tracing::warn!(%error, "cannot accept connections of peers");
                }
                glommio::timer::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        count(&counters.accepted);
        let take = || Permit::take(&connector, cell.base.node.settings.runtime.handshakes_max);
        let mut permit = take();
        if permit.is_none() {
            count(&counters.handshakes_over_limit);
            if let Some(suppressed) = connector.refusals.admit(clock::now()) {
                tracing::warn!(
                    suppressed,
                    "too many handshakes at the peer address: one connection is closed"
                );
            }
            strangers.evict_one(clock::now());
            yield_once().await;
            permit = take();
        }
        if let Some(permit) = permit {
            cell.base.tasks.spawn(greet(cell.clone(), socket, permit, strangers.add(clock::now())));
        }
        // A flood of connections must not keep the turn from running.
        yield_once().await;
    }
}

/// Reads who is meant and hands the connection to that core.
async fn greet<M: StateMachine>(
    cell: Rc<CoreCell<M>>,
    socket: OwnedFd,
    permit: Permit,
    stranger: Rc<Stranger>,
) {
    let node = &cell.base.node;
    let from = peer_name(&socket);
    let greeted = async {
        let mut connection = Connection::new(socket, &node.settings.runtime)?;
        let header = read_header(&connection).await?;
        stranger.has_spoken.set(true);
        let greeting = permit.connector.receive_first(&mut connection, header).await?;
        // Here already, so that a stranger leaves no trace in the status of the node that it names.
        if let Err(reject) = permit.connector.authenticate(&connection, greeting.hello.node) {
            return Err(refuse(&connection, reject).await);
        }
        let (cores, to_core) = (node.settings.cores, greeting.hello.to_core);
        if to_core.0 >= cores {
            let reject = Reject::NoSuchCore { core: to_core.0, cores };
            return Err(refuse(&connection, reject).await);
        }
        Ok((connection.detach(), greeting))
    };
    let evicted = async {
        stranger.evicted.notified().await;
        Err(HandshakeFailed::TimedOut)
    };
    match within(node.settings.runtime.handshake_timeout, futures_lite::future::or(greeted, evicted)).await {
        Ok((socket, greeting)) => {
            let to_core = greeting.hello.to_core;
            let item = Item::Accepted { socket, greeting: Box::new(greeting), permit };
            // A core that ended drops the connection.
            let _ = node.inbox(to_core).put(item);
        }
        Err(error) => {
            count(&node.counters.handshakes_failed);
            if let Some(suppressed) = permit.connector.refusals.admit(clock::now()) {
                tracing::info!(%from, %error, suppressed, "a connection to the peer address was closed");
            }
        }
    }
}

/// Goes on with a handshake that core 0 began.
pub(crate) fn adopt<M: StateMachine>(
    cell: &Rc<CoreCell<M>>,
    connector: &Arc<Connector>,
    socket: Detached,
    greeting: Greeting,
    permit: Permit,
) {
    let (task_cell, connector) = (cell.clone(), connector.clone());
    cell.base.tasks.spawn(async move {
        let cell = task_cell;
        let timeout = cell.base.node.settings.runtime.handshake_timeout;
        let from = peer_name(&socket.socket);
        let shaken = within(timeout, answer(&cell, &connector, socket, &greeting)).await;
        drop(permit);
        match shaken {
            Ok(Some((link, peer))) => live(&cell, &connector, &link, &peer, &greeting.hello).await,
            Ok(None) => {}
            Err(error) => {
                count(&cell.base.node.counters.handshakes_failed);
                let is_visit =
                    greeting.introduction.as_ref().is_some_and(|introduction| introduction.is_visit);
                let peer = cell.base.node.peer(greeting.hello.node);
                note_failure(&connector, peer.as_deref(), &from, &error, is_visit);
            }
        }
    });
}

/// The link; `None` if the other side only wanted to be known.
async fn answer<M: StateMachine>(
    cell: &Rc<CoreCell<M>>,
    connector: &Connector,
    socket: Detached,
    greeting: &Greeting,
) -> Result<Option<(Rc<Link>, Arc<Peer>)>, HandshakeFailed> {
    let connection = socket.attach(&cell.base.node.settings.runtime)?;
    let hello = &greeting.hello;
    let version = take(cell, connector, &connection, greeting, None).await?;
    let Some(peer) = cell.base.node.peer(hello.node) else {
        return Err(refuse(&connection, Reject::UnknownNode { node: hello.node }).await);
    };
    greet_back(cell, connector, &connection, (hello.node, hello.core), false).await?;
    if greeting.introduction.as_ref().is_some_and(|introduction| introduction.is_visit) {
        return Ok(None);
    }
    let Handshake::Groups(theirs) = receive(&connection).await? else {
        return Err(HandshakeFailed::Unexpected);
    };
    if let Err(reject) = theirs.check(hello) {
        return Err(refuse(&connection, reject).await);
    }
    send(&connection, &Handshake::Groups(our_groups(cell)?)).await?;
    Ok(Some((link_up(cell, connector, connection, (version, greeting), &theirs)?, peer)))
}

// -- both sides -------------------------------------------------------------------------------------------------------

/// Says `Hello`, and who this node is.
pub(crate) async fn greet_back<M: StateMachine>(
    cell: &CoreCell<M>,
    connector: &Connector,
    connection: &Connection,
    (to, to_core): (NodeId, CoreId),
    is_visit: bool,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    Handshake::Hello(connector.memory.hello(cell.base.id, durable_end(cell), to, to_core)).encode(&mut bytes);
    connector.memory.introduction(is_visit).append_to(&mut bytes);
    connection.write_all(bytes).await
}

/// Judges the other side. If it is accepted, what it says of itself and of the cluster is remembered, durably, and the version to speak is
/// returned.
pub(crate) async fn take<M: StateMachine>(
    cell: &CoreCell<M>,
    connector: &Connector,
    connection: &Connection,
    greeting: &Greeting,
    dialled: Option<(NodeId, CoreId)>,
) -> Result<u16, HandshakeFailed> {
    let Greeting { hello, introduction } = greeting;
    let authentic = connector.authenticate(connection, hello.node);
    let version = match authentic.and_then(|()| judge(cell, connector, greeting, dialled)) {
        Ok(version) => version,
        Err(reject) => return Err(refuse(connection, reject).await),
    };
    let is_new = connector.memory.is_new();
    connector.memory.remember(hello).await?;
    if let Some(Introduction { level, peer, client, is_new: is_also_new, .. }) = introduction {
        let level = if is_new && *is_also_new { &level_of_both(hello.versions) } else { level };
        let address = PeerAddress { node: hello.node, peer: peer.clone(), client: client.clone() };
        let nodes = vec![ToldNode { address, version: 0 }];
        let told = News { level: *level, nodes, ..News::default() };
        news::learn(cell, connector, hello.node, told).await?;
    }
    Ok(version)
}

/// The level that two founders begin a cluster at.
fn level_of_both(theirs: Versions) -> u16 {
    (LEVEL_MIN..=LEVEL_MAX).rfind(|level| versions_at(*level).min <= theirs.max).unwrap_or(LEVEL_MIN)
}

/// The next message, which is the other side's greeting.
pub(crate) async fn receive_greeting(connection: &Connection) -> Result<Greeting, HandshakeFailed> {
    Greeting::decode(&read_message(connection, HELLO_BYTES_MAX).await?)
}

/// The end of what is durable in this core's log.
fn durable_end<M: StateMachine>(cell: &CoreCell<M>) -> u64 {
    cell.with_core(|core| core.wal().durable_end()).unwrap_or(0)
}

pub(crate) fn our_groups<M: StateMachine>(
    cell: &CoreCell<M>,
) -> Result<crate::wire::PeerHello, HandshakeFailed> {
    cell.with_core(|core| core.hello()).ok_or(HandshakeFailed::Refused(Reject::Stopping))
}

/// Tells the core of the link. An older connection to the same peer core ends.
pub(crate) fn link_up<M: StateMachine>(
    cell: &CoreCell<M>,
    connector: &Connector,
    connection: Connection,
    (version, greeting): (u16, &Greeting),
    theirs: &crate::wire::PeerHello,
) -> Result<Rc<Link>, HandshakeFailed> {
    let id = |cell: &CoreCell<M>| cell.with_core(|core| core.link_of(theirs.node, theirs.core)).flatten();
    if let Some(old) = id(cell).and_then(|id| cell.links.get(id)) {
        old.close();
        if cell.links.remove(&old) {
            let _ = cell.input(Event::LinkDown { link: old.id });
        }
    }
    let _ = cell.input(Event::LinkUp { hello: theirs });
    let Some(id) = id(cell) else { return Err(HandshakeFailed::Refused(Reject::Stopping)) };
    cell.with_core(|core| core.set_link_version(id, version));
    if greeting.introduction.as_ref().is_some_and(|peer| peer.wants_echo_delay) {
        cell.with_core(|core| core.send_echo_delays(id));
    }
    let hears_news = greeting.introduction.is_some();
    let link = Rc::new(Link::new(id, connection, (theirs.node, theirs.core), version, hears_news));
    cell.links.put(link.clone());
    // The level may have risen since this side said hello.
    news::tell(cell, connector, &link);
    Ok(link)
}

/// A link's life after its handshake.
pub(crate) async fn live<M: StateMachine>(
    cell: &Rc<CoreCell<M>>,
    connector: &Connector,
    link: &Rc<Link>,
    peer: &Peer,
    hello: &Hello,
) {
    peer.cores.store(hello.cores, Ordering::Relaxed);
    peer.speaks.store(hello.versions.max, Ordering::Relaxed);
    peer.links.fetch_add(1, Ordering::Relaxed);
    let (plain_links, plain) = (&cell.base.node.counters.plain_links, u64::from(link.connection.is_plain()));
    plain_links.fetch_add(plain, Ordering::Relaxed);
    cell.base.node.roll.connected(peer.node, true);
    if peer.accept() {
        tracing::info!(peer = peer.node.0, "the peer is accepted again");
    }
    tracing::debug!(core = cell.base.id.0, peer = peer.node.0, peer_core = hello.core.0, "connected");
    let end =
        futures_lite::future::or(run_link(cell, connector, link), maintain(cell, connector, link, hello))
            .await;
    peer.links.fetch_sub(1, Ordering::Relaxed);
    plain_links.fetch_sub(plain, Ordering::Relaxed);
    cell.base.node.roll.connected(peer.node, false);
    if let LinkEnd::Garbage(error) = &end {
        count(&cell.base.node.counters.frames_refused);
        tracing::warn!(peer = peer.node.0, peer_core = hello.core.0, %error, "a peer sent garbage; the connection is closed");
    } else {
        tracing::info!(core = cell.base.id.0, peer = peer.node.0, peer_core = hello.core.0, reason = %end, "disconnected");
    }
    link.close();
    if cell.links.remove(link) {
        remember_end(cell, connector, link, hello);
        let _ = cell.input(Event::LinkDown { link: link.id });
    }
}

/// How often a node notes how far its peers' logs are durable.
const REMEMBER_INTERVAL: Duration = Duration::from_secs(1);

/// Notes the peer's durable end, and ends a plain link once TLS is required.
async fn maintain<M: StateMachine>(
    cell: &CoreCell<M>,
    connector: &Connector,
    link: &Link,
    hello: &Hello,
) -> LinkEnd {
    loop {
        glommio::timer::sleep(REMEMBER_INTERVAL).await;
        remember_end(cell, connector, link, hello);
        if link.connection.is_plain() && connector.tls_from(TlsMode::Require).is_some() {
            return LinkEnd::TlsRequired;
        }
    }
}

fn remember_end<M: StateMachine>(cell: &CoreCell<M>, connector: &Connector, link: &Link, hello: &Hello) {
    if let Some(end) = cell.with_core(|core| core.peer_durable_end(link.id)) {
        connector.memory.remember_end(hello.node, hello.core, hello.boot, end);
    }
}

/// Judges a `Hello` by all that was heard of its sender, up to the last pulse: its last connection may not be over yet.
fn judge<M: StateMachine>(
    cell: &CoreCell<M>,
    connector: &Connector,
    greeting: &Greeting,
    dialled: Option<(NodeId, CoreId)>,
) -> Result<u16, Reject> {
    let hello = &greeting.hello;
    let heard = cell.with_core(|core| {
        let link = core.link_of(hello.node, hello.core)?;
        Some((core.peer_boot(link), core.peer_durable_end(link)))
    });
    if let Some((boot, end)) = heard.flatten() {
        connector.memory.remember_end(hello.node, hello.core, boot, end);
    }
    connector.memory.judge(greeting, durable_end(cell), dialled)
}

pub(crate) fn note_failure(
    connector: &Connector,
    peer: Option<&Peer>,
    from: &str,
    error: &HandshakeFailed,
    is_visit: bool,
) {
    let refusal = match error {
        HandshakeFailed::Refused(_) | HandshakeFailed::RefusedByPeer(_) => true,
        HandshakeFailed::Io(error) => error.kind() == io::ErrorKind::InvalidData,
        _ => false,
    };
    let Some(peer) = peer.filter(|_| refusal) else {
        return tracing::debug!(%from, %error, "no connection");
    };
    // Dials and visits are refused in different words. The status keeps one reason, and the log gets it once.
    if !(is_visit && peer.is_refused()) && peer.refuse(&error.to_string()) {
        peer.is_refusal_unlogged.store(true, Ordering::Relaxed);
    }
    if peer.is_refusal_unlogged.load(Ordering::Relaxed) && connector.refusals.admit(clock::now()).is_some() {
        peer.is_refusal_unlogged.store(false, Ordering::Relaxed);
        tracing::warn!(%from, %error, "the peer is not connected");
    }
}

/// Tells the other side why, and returns the error.
pub(crate) async fn refuse(connection: &Connection, reject: Reject) -> HandshakeFailed {
    // If it cannot be told, it learns from the closed connection.
    let _ = send(connection, &Handshake::Reject(reject)).await;
    HandshakeFailed::Refused(reject)
}

pub(crate) async fn send(connection: &Connection, message: &Handshake) -> io::Result<()> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    connection.write_all(bytes).await
}

/// The next message; a refusal is an error.
pub(crate) async fn receive(connection: &Connection) -> Result<Handshake, HandshakeFailed> {
    match Handshake::decode(&read_message(connection, usize::MAX).await?)? {
        Handshake::Reject(reject) => Err(HandshakeFailed::RefusedByPeer(reject)),
        message => Ok(message),
    }
}

async fn read_message(connection: &Connection, bytes_max: usize) -> Result<Vec<u8>, HandshakeFailed> {
    read_body(connection, read_header(connection).await?, bytes_max).await
}

async fn read_header(connection: &Connection) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; HANDSHAKE_HEADER_LEN];
    connection.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Completes the message whose header is in `bytes`.
async fn read_body(
    connection: &Connection,
    mut bytes: Vec<u8>,
    bytes_max: usize,
) -> Result<Vec<u8>, HandshakeFailed> {
    let len = handshake_len(&bytes)?;
    if len > bytes_max {
        return Err(HandshakeError::TooLong { len: len as u64, limit: bytes_max as u64 }.into());
    }
    bytes.resize(len, 0);
    connection.read_exact(&mut bytes[HANDSHAKE_HEADER_LEN..]).await?;
    Ok(bytes)
}

pub(crate) async fn within<T>(
    time: Duration,
    work: impl Future<Output = Result<T, HandshakeFailed>>,
) -> Result<T, HandshakeFailed> {
    let too_long = async {
        glommio::timer::sleep(time).await;
        Err(HandshakeFailed::TimedOut)
    };
    futures_lite::future::or(work, too_long).await
}

fn peer_name(socket: &OwnedFd) -> String {
    socket2::SockRef::from(socket)
        .peer_addr()
        .ok()
        .and_then(|address| address.as_socket())
        .map_or_else(|| "unknown".to_owned(), |address| address.to_string())
}
