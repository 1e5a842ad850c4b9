//! Accepting connections from peers.
//!
//! Core 0 accepts for the whole node, reads which core the peer wants, and hands the socket to that core.

use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::dial::dial;
use super::handshake::{admit_peer, our_groups, report_failure, send_greeting};
use super::link_task::{link_up, serve_link};
use super::program::keep_settling;
use crate::runtime::executor::notify::yield_once;
use crate::runtime::executor::{AsyncSocket, clock, sleep};
use crate::runtime::identity::authenticator::{Authenticator, Permit};
use crate::runtime::identity::handshake_io::{HandshakeFailed, read_header, receive, refuse, send, within};
use crate::runtime::net::connection::{Connection, Detached};
use crate::runtime::net::links::Link;
use crate::runtime::net::unidentified::{Unidentified, UnidentifiedList};
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::{Node, count};
use crate::runtime::shared::peer::Peer;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::gossip::Greeting;
use crate::wire::handshake::{Handshake, Reject};

/// Starts accepting and dialling.
pub(crate) fn start(
    task: &Rc<CoreTask>,
    authenticator: &Arc<Authenticator>,
    listener: Option<std::net::TcpListener>,
) {
    if let Some(listener) = listener {
        let listener = AsyncSocket::new(task.base.executor.clone(), listener.into());
        task.base.executor.spawn(accept(task.clone(), authenticator.clone(), listener));
        task.base.executor.spawn(keep_settling(task.clone(), authenticator.clone()));
    }
    for peer in task.base.node.peers() {
        dial(task, authenticator, peer);
    }
}

/// The pause after a failed accept, which most likely ran out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

async fn accept(task: Rc<CoreTask>, authenticator: Arc<Authenticator>, listener: AsyncSocket) {
    let counters = &task.base.node.counters;
    let mut unidentified = UnidentifiedList::default();
    loop {
        let socket = match poll_fn(|context| listener.poll_accept(context)).await {
            Ok(socket) => socket.into_fd(),
            Err(error) => {
                if authenticator.log.accept_failed.admit(clock::now()).is_some() {
                    tracing::warn!(%error, "cannot accept peer connections");
                }
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        count(&counters.accepted);
        let limit = handshakes_max(&task.base.node);
        let take = || Permit::take(&authenticator, limit);
        let mut permit = take();
        if permit.is_none() {
            count(&counters.handshakes_over_limit);
            if let Some(suppressed) = authenticator.log.over_limit.admit(clock::now()) {
                tracing::warn!(suppressed, "too many handshakes at the peer address: closing one connection");
            }
            unidentified.evict_one(clock::now());
            yield_once().await;
            permit = take();
        }
        if let Some(permit) = permit {
            task.base.executor.spawn(greet(task.clone(), socket, permit, unidentified.add(clock::now())));
        }
        // A flood of connections must not keep the turn from running.
        yield_once().await;
    }
}

/// The setting, plus room for the standing links of all further cores: they are dialled at the same moment.
fn handshakes_max(node: &Node) -> u32 {
    let further =
        |peer: &Arc<Peer>| u32::from(peer.cores.load(Ordering::Relaxed).max(node.settings.cores) - 1);
    let links: u32 = node.peers().iter().filter(|peer| peer.node < node.settings.node).map(further).sum();
    node.settings.runtime.handshakes_max.saturating_add(links)
}

/// Reads the greeting and hands the connection to the core that it names.
async fn greet(task: Rc<CoreTask>, socket: OwnedFd, permit: Permit, pending: Rc<Unidentified>) {
    let node = &task.base.node;
    let from = peer_name(&socket);
    let greeted = async {
        let mut connection = Connection::new(socket, node.settings.runtime.socket_buffer_bytes)?;
        let header = read_header(&connection).await?;
        pending.has_sent.set(true);
        let greeting = permit.authenticator.receive_first(&mut connection, header).await?;
        // Authenticate early, so that an impostor cannot affect the status of the node it claims to be.
        if let Err(reject) = permit.authenticator.authenticate(&connection, greeting.hello.node) {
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
        pending.evicted.notified().await;
        Err(HandshakeFailed::TimedOut)
    };
    match within(node.settings.runtime.handshake_timeout, futures_lite::future::or(greeted, evicted)).await {
        Ok((socket, greeting)) => {
            let to_core = greeting.hello.to_core;
            let item = InboxItem::Accepted { socket, greeting: Box::new(greeting), permit };
            // If the core has stopped, the connection is dropped.
            let _ = node.inbox(to_core).put(item);
        }
        Err(error) => {
            count(&node.counters.handshakes_failed);
            if let Some(suppressed) = permit.authenticator.log.closed.admit(clock::now()) {
                tracing::info!(%from, %error, suppressed, "a connection to the peer address was closed");
            }
        }
    }
}

/// Continues a handshake that core 0 started.
pub(crate) fn adopt(
    task: &Rc<CoreTask>,
    authenticator: &Arc<Authenticator>,
    socket: Detached,
    greeting: Greeting,
    permit: Permit,
) {
    let (core_task, authenticator) = (task.clone(), authenticator.clone());
    task.base.executor.spawn(async move {
        let task = core_task;
        let timeout = task.base.node.settings.runtime.handshake_timeout;
        let from = peer_name(&socket.socket);
        let shaken = within(timeout, answer(&task, &authenticator, socket, &greeting)).await;
        drop(permit);
        match shaken {
            Ok(Some((link, peer))) => serve_link(&task, &authenticator, &link, &peer, &greeting).await,
            Ok(None) => {}
            Err(error) => {
                count(&task.base.node.counters.handshakes_failed);
                let is_announcement =
                    greeting.introduction.as_ref().is_some_and(|introduction| introduction.is_announcement);
                let peer = task.base.node.peer(greeting.hello.node);
                report_failure(&authenticator, peer.as_deref(), &from, &error, is_announcement);
            }
        }
    });
}

/// Completes the handshake. Returns `None` if the peer was only announcing itself.
async fn answer(
    task: &Rc<CoreTask>,
    authenticator: &Authenticator,
    socket: Detached,
    greeting: &Greeting,
) -> Result<Option<(Rc<Link>, Arc<Peer>)>, HandshakeFailed> {
    let connection = socket.attach(task.base.node.settings.runtime.socket_buffer_bytes)?;
    let hello = &greeting.hello;
    let version = admit_peer(task, authenticator, &connection, greeting, None).await?;
    let Some(peer) = task.base.node.peer(hello.node) else {
        return Err(refuse(&connection, Reject::UnknownNode { node: hello.node }).await);
    };
    send_greeting(task, authenticator, &connection, (hello.node, hello.core), false).await?;
    if greeting.introduction.as_ref().is_some_and(|introduction| introduction.is_announcement) {
        return Ok(None);
    }
    let Handshake::Groups(theirs) = receive(&connection).await? else {
        return Err(HandshakeFailed::Unexpected);
    };
    if let Err(reject) = theirs.check(hello) {
        return Err(refuse(&connection, reject).await);
    }
    send(&connection, &Handshake::Groups(our_groups(task)?)).await?;
    Ok(Some((link_up(task, authenticator, connection, (version, greeting), &theirs)?, peer)))
}

fn peer_name(socket: &OwnedFd) -> String {
    socket2::SockRef::from(socket)
        .peer_addr()
        .ok()
        .and_then(|address| address.as_socket())
        .map_or_else(|| "unknown".to_owned(), |address| address.to_string())
}
