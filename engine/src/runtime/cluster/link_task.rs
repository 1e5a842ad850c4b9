//! A link from its handshake to its end. Its task reads frames, finishes blocked writes and detects silence.
//!
//! There is at most one link per pair of cores on different nodes.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::link_end::LinkEnd;
use super::{demand, gossip, history, program};
use crate::core::{Event, LinkDemand, is_standing};
use crate::runtime::executor::clock;
use crate::runtime::executor::notify::yield_once;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::handshake_io::HandshakeFailed;
use crate::runtime::net::connection::Connection;
use crate::runtime::net::links::Link;
use crate::runtime::net::read_buffer::{Message, ReadBuffer};
use crate::runtime::net::retransmit::shorten_timeout;
use crate::runtime::net::tls::TlsMode;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::count;
use crate::runtime::shared::peer::Peer;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::VERSION_WITH_DEMAND;
use crate::wire::gossip::Greeting;
use crate::wire::handshake::{Hello, Reject};

/// Registers the link with the core, closing any older connection to the same peer core.
pub(crate) fn link_up(
    task: &CoreTask,
    authenticator: &Authenticator,
    connection: Connection,
    (version, greeting): (u16, &Greeting),
    theirs: &crate::wire::PeerHello,
) -> Result<Rc<Link>, HandshakeFailed> {
    let id = |task: &CoreTask| task.with_core(|core| core.link_of(theirs.node, theirs.core)).flatten();
    let cores = Some(greeting.hello.cores).filter(|_| version >= VERSION_WITH_DEMAND);
    task.with_core(|core| core.set_links_on_demand(theirs.node, cores));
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
    let is_standing =
        is_standing((task.base.id, task.base.node.settings.cores), (theirs.core, greeting.hello.cores));
    task.with_core(|core| core.allow_quiet(id, !is_standing));
    let accepts_gossip = greeting.introduction.is_some();
    let link = Rc::new(Link::new(id, connection, (theirs.node, theirs.core), version, accepts_gossip));
    task.links.put(link.clone());
    // The level may have risen since this side said hello.
    gossip::send_to(task, authenticator, &link);
    Ok(link)
}

/// Runs an established link until it closes, and keeps the peer's status up to date.
pub(crate) async fn serve_link(
    task: &Rc<CoreTask>,
    authenticator: &Authenticator,
    link: &Rc<Link>,
    peer: &Arc<Peer>,
    greeting: &Greeting,
) {
    let hello = &greeting.hello;
    if peer.set_shape(hello.cores, hello.versions.max) {
        // This fails only if the core has already stopped.
        task.base.node.inboxes.iter().for_each(|inbox| _ = inbox.put(InboxItem::Dial(peer.clone())));
    }
    peer.is_member.fetch_or(greeting.claim().is_none_or(|claim| !claim.is_blank), Ordering::Relaxed);
    peer.links.fetch_add(1, Ordering::Relaxed);
    let (plain_links, plain) = (&task.base.node.counters.plain_links, u64::from(link.connection.is_plain()));
    plain_links.fetch_add(plain, Ordering::Relaxed);
    task.base.node.known_nodes.connected(peer.node, true);
    if peer.accept() {
        tracing::info!(peer = peer.node.0, "the peer is accepted again");
        history::refresh(&task.base.node, &authenticator.identity);
    }
    tracing::debug!(core = task.base.id.0, peer = peer.node.0, peer_core = hello.core.0, "connected");
    let end = futures_lite::future::or(
        run_link(task, authenticator, link),
        maintain(task, authenticator, link, peer, greeting),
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
        remember_end(task, authenticator, link, hello);
        authenticator.identity.peers.save_times_soon();
        let _ = task.input(Event::LinkDown { link: link.id });
    }
}

/// How often a peer's durable end is recorded.
const REMEMBER_INTERVAL: Duration = Duration::from_secs(1);

/// Notes the peer's durable end, and ends a link that is unused, overrun, of another history or program, or plain although TLS is required.
async fn maintain(
    task: &CoreTask,
    authenticator: &Authenticator,
    link: &Link,
    peer: &Peer,
    greeting: &Greeting,
) -> LinkEnd {
    let claim = greeting.claim().cloned().unwrap_or_default();
    loop {
        task.base.coarse_timers.tick(REMEMBER_INTERVAL).await;
        remember_end(task, authenticator, link, &greeting.hello);
        if !authenticator.identity.keeps(peer.node, &claim) {
            return LinkEnd::OtherHistory;
        }
        let judged = greeting
            .build()
            .map(|theirs| authenticator.identity.peers.program.judge(peer.node, theirs, false));
        if matches!(judged, Some(Err(Reject::OtherProgram { .. }))) {
            return LinkEnd::OtherProgram;
        }
        if link.connection.is_plain() && authenticator.tls_from(TlsMode::Require).is_some() {
            return LinkEnd::TlsRequired;
        }
        if let Some(end) = demand::check(task, link, peer) {
            return end;
        }
    }
}

fn remember_end(task: &CoreTask, authenticator: &Authenticator, link: &Link, hello: &Hello) {
    // The times of a copy say how old it is.
    if !task.base.node.registry.awaits_recovery()
        && task.with_core(|core| core.hears(hello.node)) == Some(true)
    {
        authenticator
            .identity
            .peers
            .times()
            .heard_ms
            .insert(hello.node, crate::runtime::executor::clock::time());
    }
    if let Some(end) = task.with_core(|core| core.peer_durable_end(link.id)) {
        authenticator.identity.remember_end(hello.node, hello.core, hello.boot, end);
    }
}

/// Runs a link until its connection ends.
async fn run_link(task: &CoreTask, authenticator: &Authenticator, link: &Link) -> LinkEnd {
    let run = futures_lite::future::or(read_link(task, authenticator, link), write_link(task, link));
    let election_base = task.base.node.settings.core.shard.election_base;
    let shortest = task.with_core(|core| core.shortest_timeout()).unwrap_or(election_base);
    shorten_timeout(std::os::fd::AsFd::as_fd(&link.connection.socket), shortest);
    let silence = election_base.max(SILENCE_MIN);
    futures_lite::future::or(run, watch_silence(task, link, silence)).await
}

/// How often per timeout a connection is checked. A pause of this process counts as two checks at most.
const SILENCE_CHECKS: u32 = 4;

/// The shortest silence that ends a connection.
const SILENCE_MIN: Duration = Duration::from_millis(500);

/// Ends a connection that has been silent for an election timeout, although the peer sends pulses
/// continuously. After an outage, TCP's backoff can last as long as the outage did, up to minutes. A new
/// connection works immediately.
async fn watch_silence(task: &CoreTask, link: &Link, silence: Duration) -> LinkEnd {
    let (period, mut before, mut silent) = (silence / SILENCE_CHECKS, 0, Duration::ZERO);
    let grace = || task.with_core(|core| core.link_grace(link.id)).unwrap_or_default();
    // A check can come slightly early, and then the next one would be late by a whole period.
    while silent + period / 2 < silence + grace() {
        let began = clock::now();
        task.base.coarse_timers.tick(period).await;
        // Count bytes rather than pulses: a large frame takes a while on a slow link.
        let received = link.connection.received_bytes();
        let is_silent = received == before && link.is_listening.get();
        silent = if is_silent { silent + clock::now().since(began).min(2 * period) } else { Duration::ZERO };
        before = received;
    }
    LinkEnd::Silent { silence: silence + grace() }
}

/// Finishes writes that did not fit into the socket at once.
async fn write_link(task: &CoreTask, link: &Link) -> LinkEnd {
    loop {
        link.write_wanted.notified().await;
        if !link.blocked.get() {
            continue;
        }
        if let Err(error) = link.send_rest().await {
            return LinkEnd::Io(error);
        }
        link.blocked.set(false);
        // The next turn sends the messages that accumulated meanwhile.
        task.base.turn.notify();
    }
}

/// Reads frames and gives them to the core, until the connection ends.
async fn read_link(task: &CoreTask, authenticator: &Authenticator, link: &Link) -> LinkEnd {
    let mut buffer = ReadBuffer::new();
    let mut without_pause = 0;
    let mut awaits_nodes = gossip::carries_nodes(task, link);
    loop {
        task.admitted(link.id).await;
        link.is_listening.set(true);
        let read = link.connection.read(buffer.free()).await;
        link.is_listening.set(false);
        let read = match read {
            Ok(0) => return LinkEnd::Closed,
            Ok(read) => read,
            Err(error) => return LinkEnd::Io(error),
        };
        if link.closed.get() {
            return LinkEnd::Closed;
        }
        buffer.filled(read);
        loop {
            let gossip = match buffer.message(link.version) {
                Ok(Some(Message::Frame(bytes))) => {
                    if let Err(error) = task.input(Event::Frame { link: link.id, bytes }) {
                        return LinkEnd::InvalidMessage(error.into());
                    }
                    continue;
                }
                Ok(Some(Message::Gossip(gossip))) => gossip,
                Ok(None) => break,
                Err(error) => return LinkEnd::InvalidMessage(error),
            };
            // Finish this first: later frames may need the announced level.
            if let Err(error) = gossip::learn(task, authenticator, link.peer.0, gossip).await {
                return LinkEnd::NotLearned(error);
            }
            if std::mem::take(&mut awaits_nodes) {
                program::on_first_gossip(&task.base.node, &authenticator.identity, link.peer.0);
            }
        }
        // A sender faster than this core must not keep the turn from running.
        without_pause += read;
        if without_pause >= READ_AT_ONCE {
            without_pause = 0;
            yield_once().await;
        }
    }
}

/// Bytes read from one link before others get their turn.
const READ_AT_ONCE: usize = 1 << 20;
