//! The steps shared by `accept` and `dial`: greeting and admitting a peer, then bringing its link up and
//! down.
//!
//! There is at most one connection per pair of cores on different nodes.

use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_shard::NodeId;

use super::link_task::{LinkEnd, run_link};
use super::{demand, gossip};
use crate::core::{Event, LinkDemand};
use crate::ids::{CoreId, PeerAddress};
use crate::node::{LEVEL_MAX, LEVEL_MIN, versions_at};
use crate::runtime::executor::clock;
use crate::runtime::identity::authenticator::Connector;
use crate::runtime::identity::handshake_io::{HandshakeFailed, refuse};
use crate::runtime::net::connection::Connection;
use crate::runtime::net::links::Link;
use crate::runtime::net::tls::TlsMode;
use crate::runtime::shared::node::count;
use crate::runtime::shared::peer::Peer;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::Versions;
use crate::wire::gossip::{Gossip, GossipNode, Greeting, Introduction};
use crate::wire::handshake::{Handshake, Hello, Reject};

/// Sends this node's `Hello` and introduction.
pub(crate) async fn send_greeting(
    task: &CoreTask,
    connector: &Connector,
    connection: &Connection,
    (to, to_core): (NodeId, CoreId),
    is_announcement: bool,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    Handshake::Hello(connector.identity.hello(task.base.id, durable_end(task), to, to_core))
        .encode(&mut bytes);
    connector.identity.introduction(is_announcement).append_to(&mut bytes);
    connection.write_all(bytes).await
}

/// Checks the peer's greeting. If it is accepted, saves its identity and cluster information and returns the
/// negotiated frame version.
pub(crate) async fn admit_peer(
    task: &CoreTask,
    connector: &Connector,
    connection: &Connection,
    greeting: &Greeting,
    dialled: Option<(NodeId, CoreId)>,
) -> Result<u16, HandshakeFailed> {
    let Greeting { hello, introduction } = greeting;
    let authentic = connector.authenticate(connection, hello.node);
    let version = match authentic.and_then(|()| judge(task, connector, greeting, dialled)) {
        Ok(version) => version,
        Err(reject) => return Err(refuse(connection, reject).await),
    };
    let is_new = connector.identity.is_new();
    connector.identity.remember(hello).await?;
    if let Some(Introduction { level, peer, client, is_new: is_also_new, .. }) = introduction {
        let level = if is_new && *is_also_new { &highest_common_level(hello.versions) } else { level };
        let address = PeerAddress { node: hello.node, peer: peer.clone(), client: client.clone() };
        let nodes = vec![GossipNode { address, version: 0 }];
        let introduced = Gossip { level: *level, nodes, ..Gossip::default() };
        gossip::learn(task, connector, hello.node, introduced).await?;
    }
    Ok(version)
}

/// The level at which two founders start a cluster.
fn highest_common_level(theirs: Versions) -> u16 {
    (LEVEL_MIN..=LEVEL_MAX).rfind(|level| versions_at(*level).min <= theirs.max).unwrap_or(LEVEL_MIN)
}

/// The durable end of this core's log.
pub(crate) fn durable_end(task: &CoreTask) -> u64 {
    task.with_core(|core| core.wal().durable_end()).unwrap_or(0)
}

pub(crate) fn our_groups(task: &CoreTask) -> Result<crate::wire::PeerHello, HandshakeFailed> {
    task.with_core(|core| core.hello()).ok_or(HandshakeFailed::Refused(Reject::Stopping))
}

/// Registers the link with the core, closing any older connection to the same peer core.
pub(crate) fn link_up(
    task: &CoreTask,
    connector: &Connector,
    connection: Connection,
    (version, greeting): (u16, &Greeting),
    theirs: &crate::wire::PeerHello,
) -> Result<Rc<Link>, HandshakeFailed> {
    let id = |task: &CoreTask| task.with_core(|core| core.link_of(theirs.node, theirs.core)).flatten();
    if let Some(old) = id(task).and_then(|id| task.links.get(id)) {
        old.close();
        if task.links.remove(&old) {
            let _ = task.input(Event::LinkDown { link: old.id });
        }
    }
    let _ = task.input(Event::LinkUp { hello: theirs });
    let Some(id) = id(task) else { return Err(HandshakeFailed::Refused(Reject::Stopping)) };
    task.with_core(|core| core.set_link_version(id, version));
    if greeting.introduction.as_ref().is_some_and(|peer| peer.wants_echo_delay) {
        task.with_core(|core| core.send_echo_delays(id));
    }
    let is_standing = demand::is_standing(
        (task.base.id, task.base.node.settings.cores),
        (theirs.core, greeting.hello.cores),
    );
    task.with_core(|core| core.allow_quiet(id, !is_standing));
    let accepts_gossip = greeting.introduction.is_some();
    let link = Rc::new(Link::new(id, connection, (theirs.node, theirs.core), version, accepts_gossip));
    task.links.put(link.clone());
    // The level may have risen since this side said hello.
    gossip::send_to(task, connector, &link);
    Ok(link)
}

/// Runs an established link until it closes, and keeps the peer's status up to date.
pub(crate) async fn serve_link(
    task: &Rc<CoreTask>,
    connector: &Connector,
    link: &Rc<Link>,
    peer: &Peer,
    hello: &Hello,
) -> LinkEnd {
    peer.activity.note(&task.base.node);
    peer.cores.store(hello.cores, Ordering::Relaxed);
    peer.version_max.store(hello.versions.max, Ordering::Relaxed);
    peer.links.fetch_add(1, Ordering::Relaxed);
    let (plain_links, plain) = (&task.base.node.counters.plain_links, u64::from(link.connection.is_plain()));
    plain_links.fetch_add(plain, Ordering::Relaxed);
    task.base.node.known_nodes.connected(peer.node, true);
    if peer.accept() {
        tracing::info!(peer = peer.node.0, "the peer is accepted again");
    }
    tracing::debug!(core = task.base.id.0, peer = peer.node.0, peer_core = hello.core.0, "connected");
    let end = futures_lite::future::or(
        run_link(task, connector, link),
        maintain(task, connector, link, peer, hello),
    )
    .await;
    peer.links.fetch_sub(1, Ordering::Relaxed);
    plain_links.fetch_sub(plain, Ordering::Relaxed);
    task.base.node.known_nodes.connected(peer.node, false);
    if let LinkEnd::InvalidMessage(error) = &end {
        count(&task.base.node.counters.frames_refused);
        tracing::warn!(peer = peer.node.0, peer_core = hello.core.0, %error, "a peer sent invalid data; closing the connection");
    } else if task.with_core(|core| core.link_demand(link.id)) == Some(LinkDemand::Spare) {
        tracing::debug!(
            core = task.base.id.0,
            peer = peer.node.0,
            peer_core = hello.core.0,
            "an unused link closed"
        );
    } else {
        tracing::info!(core = task.base.id.0, peer = peer.node.0, peer_core = hello.core.0, reason = %end, "disconnected");
    }
    link.close();
    if task.links.remove(link) {
        remember_end(task, connector, link, hello);
        let _ = task.input(Event::LinkDown { link: link.id });
    }
    end
}

/// How often a peer's durable end is recorded.
const REMEMBER_INTERVAL: Duration = Duration::from_secs(1);

/// Notes the peer's durable end, and ends a link that is unused, overrun, or plain although TLS is required.
async fn maintain(
    task: &CoreTask,
    connector: &Connector,
    link: &Link,
    peer: &Peer,
    hello: &Hello,
) -> LinkEnd {
    loop {
        task.base.coarse_timers.tick(REMEMBER_INTERVAL).await;
        remember_end(task, connector, link, hello);
        if link.connection.is_plain() && connector.tls_from(TlsMode::Require).is_some() {
            return LinkEnd::TlsRequired;
        }
        if let Some(end) = demand::check(task, link, peer) {
            return end;
        }
    }
}

fn remember_end(task: &CoreTask, connector: &Connector, link: &Link, hello: &Hello) {
    if let Some(end) = task.with_core(|core| core.peer_durable_end(link.id)) {
        connector.identity.remember_end(hello.node, hello.core, hello.boot, end);
    }
}

/// Checks a `Hello` against everything heard from its sender, up to the last pulse. The previous connection
/// may still be open.
fn judge(
    task: &CoreTask,
    connector: &Connector,
    greeting: &Greeting,
    dialled: Option<(NodeId, CoreId)>,
) -> Result<u16, Reject> {
    let hello = &greeting.hello;
    let heard = task.with_core(|core| {
        let link = core.link_of(hello.node, hello.core)?;
        Some((core.peer_boot(link), core.peer_durable_end(link)))
    });
    if let Some((boot, end)) = heard.flatten() {
        connector.identity.remember_end(hello.node, hello.core, boot, end);
    }
    connector.identity.judge(greeting, durable_end(task), dialled)
}

pub(crate) fn report_failure(
    connector: &Connector,
    peer: Option<&Peer>,
    from: &str,
    error: &HandshakeFailed,
    is_announcement: bool,
) {
    let refusal = match error {
        HandshakeFailed::Refused(_) | HandshakeFailed::RefusedByPeer(_) => true,
        HandshakeFailed::Io(error) => error.kind() == io::ErrorKind::InvalidData,
        _ => false,
    };
    let Some(peer) = peer.filter(|_| refusal) else {
        return tracing::debug!(%from, %error, "connection failed");
    };
    // Dials and announcements are refused with different messages. Keep one reason in the status, and log it
    // once.
    if !(is_announcement && peer.is_refused()) && peer.refuse(&error.to_string()) {
        peer.is_refusal_unlogged.store(true, Ordering::Relaxed);
    }
    if peer.is_refusal_unlogged.load(Ordering::Relaxed) && connector.log.refused.admit(clock::now()).is_some()
    {
        peer.is_refusal_unlogged.store(false, Ordering::Relaxed);
        tracing::warn!(%from, %error, "the peer is not connected");
    }
}
