//! Dialling other nodes.
//!
//! The node with the lower id dials. Its core 0 dials the peer's core 0 and learns the number of cores from the
//! reply. Then each core dials those that `demand` names.
//!
//! The node with the higher id announces itself if it is not being dialled. The peer may have been down when
//! this node was added, and may have no other way to learn its address. An announcement only introduces the
//! two nodes; it creates no link.

use std::cell::Cell;
use std::collections::btree_map::Entry;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_shard::Moment;

use super::handshake::{admit_peer, our_groups, report_failure, send_greeting};
use super::link_task::{link_up, serve_link};
use super::{demand, history};
use crate::ids::CoreId;
use crate::runtime::base::settings::RuntimeSettings;
use crate::runtime::executor::notify::Notify;
use crate::runtime::executor::{self, clock, sleep};
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::handshake_io::{
    HandshakeFailed, receive, receive_greeting, refuse, send, within,
};
use crate::runtime::net::connection::Connection;
use crate::runtime::net::links::Link;
use crate::runtime::net::resolve::look_up;
use crate::runtime::net::tls::TlsMode;
use crate::runtime::shared::node::count;
use crate::runtime::shared::peer::Peer;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::gossip::Greeting;
use crate::wire::handshake::Handshake;

/// Starts dialling the links that a peer always has, or announcing this node to it, depending on which id is lower.
pub(crate) fn dial(task: &Rc<CoreTask>, authenticator: &Arc<Authenticator>, peer: Arc<Peer>) {
    if peer.node > task.base.node.settings.node {
        for core in demand::kept_cores(task, &peer) {
            if let Some(dialler) = Dialler::new(task, authenticator, &peer, core) {
                task.base.executor.spawn(dialler.dial_core(core));
            }
        }
    } else if task.base.id == CoreId(0)
        && let Some(dialler) = Dialler::new(task, authenticator, &peer, CoreId(0))
    {
        task.base.executor.spawn(dialler.keep_announcing());
    }
}

/// Opens a link that a core at either end has asked for. If it seems to be open, it is opened again when it ends: the other end may
/// have seen that first.
pub(crate) fn dial_on_demand(
    task: &Rc<CoreTask>,
    authenticator: &Arc<Authenticator>,
    peer: Arc<Peer>,
    core: CoreId,
) {
    if let Some(dialler) = Dialler::new(task, authenticator, &peer, core) {
        task.base.executor.spawn(dialler.dial_core(core));
    }
    task.dialled.borrow_mut().insert((peer.node, core), true);
}

/// Maintains this core's connection to one core of a peer.
struct Dialler {
    task: Rc<CoreTask>,
    authenticator: Arc<Authenticator>,
    peer: Arc<Peer>,
    /// Counts failed dials. Each failure moves on to the next address of the peer's name.
    attempt: Cell<usize>,
    /// How long the last successful connect took: about one round trip.
    connect_time: Cell<Option<Duration>>,
}

impl Dialler {
    /// `None` if that core already has a dialler.
    fn new(
        task: &Rc<CoreTask>,
        authenticator: &Arc<Authenticator>,
        peer: &Arc<Peer>,
        core: CoreId,
    ) -> Option<Dialler> {
        let mut dialled = task.dialled.borrow_mut();
        let Entry::Vacant(entry) = dialled.entry((peer.node, core)) else { return None };
        entry.insert(false);
        Some(Dialler {
            task: task.clone(),
            authenticator: authenticator.clone(),
            peer: peer.clone(),
            attempt: Cell::new(0),
            connect_time: Cell::new(None),
        })
    }

    fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Keeps the link open for as long as it is needed.
    async fn dial_core(self, core: CoreId) {
        let runtime = &self.task.base.node.settings.runtime;
        let mut backoff = Backoff::new(runtime.dial_backoff_min, runtime.dial_backoff_max);
        let mut lost_at = None;
        while !self.is_removed() && self.is_needed(core) {
            // The kernel resends a lost SYN only after a second, so a fresh attempt is quicker.
            let is_urgent = lost_at.is_some_and(|lost: Moment| clock::now().since(lost) < URGENT_FOR);
            // Even after a long outage, reconnect within a few election timeouts of the peer's return.
            let wait_max = self.urgent_timeout() * if is_urgent { 1 } else { RELAXED_FACTOR };
            let timeout = connect_timeout(wait_max, self.connect_time.get(), runtime.connect_timeout);
            match self.dial(core, timeout).await {
                Ok(opened) => {
                    backoff.reset();
                    self.task.dialled.borrow_mut().insert((self.peer.node, core), false);
                    self.keep(core, opened).await;
                    lost_at = Some(clock::now());
                }
                Err(error) => self.failed(core, &error, false),
            }
            sleep(backoff.next().min(wait_max)).await;
        }
        self.task.dialled.borrow_mut().remove(&(self.peer.node, core));
    }

    fn is_needed(&self, core: CoreId) -> bool {
        let is_wanted = self.task.dialled.borrow().get(&(self.peer.node, core)) == Some(&true);
        // The other node may come back with fewer cores.
        (is_wanted && core.0 < self.peer.cores.load(Ordering::Acquire))
            || demand::kept_cores(&self.task, &self.peer).contains(&core)
    }

    /// Runs a link, and then the one with TLS that replaces it.
    async fn keep(&self, core: CoreId, first: (Rc<Link>, Greeting)) {
        let (mut link, mut greeting) = first;
        loop {
            let ended = Notify::default();
            let run = async {
                serve_link(&self.task, &self.authenticator, &link, &self.peer, &greeting).await;
                ended.notify();
            };
            let ((), next) = futures_lite::future::zip(run, self.move_to_tls(core, &link, &ended)).await;
            let Some(next) = next else { return };
            (link, greeting) = next;
        }
    }

    /// Dials again alongside a plain link once the mode asks for TLS. The plain link serves until that succeeds, so a wrong
    /// certificate interrupts nothing.
    async fn move_to_tls(&self, core: CoreId, link: &Link, ended: &Notify) -> Option<(Rc<Link>, Greeting)> {
        self.authenticator.tls_from(TlsMode::Off).filter(|_| link.connection.is_plain())?;
        // The jitter keeps a leader from replacing all its links at the same moment.
        let mut pauses = Backoff::new(TLS_CHECK_INTERVAL, TLS_CHECK_INTERVAL);
        let mut has_failed = false;
        loop {
            let pause = async {
                sleep(pauses.next()).await;
                Some(())
            };
            let end = async {
                ended.notified().await;
                None
            };
            futures_lite::future::or(end, pause).await?;
            if self.authenticator.tls_from(TlsMode::Dial).is_some() {
                match self.dial(core, self.runtime().connect_timeout).await {
                    Ok(secured) => return Some(secured),
                    Err(error) => self.failed(core, &error, false),
                }
                has_failed = true;
            } else if std::mem::take(&mut has_failed) {
                // The operator went back a step.
                self.peer().accept();
            }
        }
    }

    /// Whether the peer was removed. Ids are never reused, so dialling can stop for good.
    fn is_removed(&self) -> bool {
        self.task.base.node.known_nodes.is_removed(self.peer().node)
    }

    fn failed(&self, core: CoreId, error: &HandshakeFailed, is_announcement: bool) {
        count(&self.task.base.node.counters.dials_failed);
        let is_refusal = matches!(error, HandshakeFailed::Refused(_) | HandshakeFailed::RefusedByPeer(_));
        self.peer().set_dial_error((!is_refusal).then(|| error.to_string()));
        self.attempt.set(self.attempt.get().wrapping_add(1));
        let from = format!("node {} core {}", self.peer().node, core.0);
        report_failure(&self.authenticator, Some(self.peer()), &from, error, is_announcement);
        if let HandshakeFailed::RefusedByPeer(reject) = error {
            history::on_refusal(&self.task, &self.authenticator, self.peer().node, *reject);
        }
    }

    async fn dial(
        &self,
        core: CoreId,
        connect_timeout: Duration,
    ) -> Result<(Rc<Link>, Greeting), HandshakeFailed> {
        let connection = self.connect(connect_timeout).await?;
        within(self.runtime().handshake_timeout, self.handshake(connection, core)).await
    }

    fn runtime(&self) -> &RuntimeSettings {
        &self.task.base.node.settings.runtime
    }

    async fn connect(&self, timeout: Duration) -> Result<Connection, HandshakeFailed> {
        let address = self.resolve().await?;
        let began = clock::now();
        let socket = executor::connect(address, timeout).await?;
        self.connect_time.set(Some(clock::now().since(began)));
        Ok(Connection::new(socket, self.runtime().socket_buffer_bytes)?)
    }

    async fn handshake(
        &self,
        mut connection: Connection,
        core: CoreId,
    ) -> Result<(Rc<Link>, Greeting), HandshakeFailed> {
        let (task, authenticator, node) = (&self.task, &self.authenticator, self.peer().node);
        authenticator.secure_dialled(&mut connection, node).await?;
        send_greeting(task, authenticator, &connection, (node, core), false).await?;
        let greeting = receive_greeting(&connection).await?;
        let version = admit_peer(task, authenticator, &connection, &greeting, Some((node, core))).await?;
        send(&connection, &Handshake::Groups(our_groups(task)?)).await?;
        let Handshake::Groups(theirs) = receive(&connection).await? else {
            return Err(HandshakeFailed::Unexpected);
        };
        if let Err(reject) = theirs.check(&greeting.hello) {
            return Err(refuse(&connection, reject).await);
        }
        Ok((link_up(task, authenticator, connection, (version, &greeting), &theirs)?, greeting))
    }

    /// Announces this node whenever a peer that should dial it is not connected.
    async fn keep_announcing(self) {
        let max = self.runtime().dial_backoff_max;
        let mut backoff = Backoff::new(max, max * ANNOUNCE_BACKOFF);
        while !self.is_removed() {
            sleep(backoff.next()).await;
            if self.peer().links.load(Ordering::Relaxed) > 0 {
                backoff.reset();
                // Unlike the random pauses, these checks cost no wake-up.
                while self.peer().links.load(Ordering::Relaxed) > 0 {
                    self.task.base.coarse_timers.tick(max / 2).await;
                }
            } else if let Err(error) = self.announce().await {
                self.failed(CoreId(0), &error, true);
            }
        }
    }

    async fn announce(&self) -> Result<(), HandshakeFailed> {
        let mut connection = self.connect(self.runtime().connect_timeout).await?;
        let core_0 = (self.peer().node, CoreId(0));
        let met = async {
            self.authenticator.secure_dialled(&mut connection, core_0.0).await?;
            send_greeting(&self.task, &self.authenticator, &connection, core_0, true).await?;
            let greeting = receive_greeting(&connection).await?;
            admit_peer(&self.task, &self.authenticator, &connection, &greeting, Some(core_0)).await
        };
        within(self.runtime().handshake_timeout, met).await.map(|_| ())
    }

    async fn resolve(&self) -> io::Result<SocketAddr> {
        let base = &self.task.base;
        let name = base.node.known_nodes.peer_address(self.peer().node).unwrap_or_default();
        let addresses = look_up(&self.peer().addresses, name, self.urgent_timeout()).await?;
        Ok(addresses[self.attempt.get() % addresses.len()])
    }

    /// How long to wait for a response when groups may be blocked on it.
    fn urgent_timeout(&self) -> Duration {
        (self.task.base.node.settings.core.shard.election_base / 2).max(URGENT_MIN)
    }
}

/// A connect takes a round trip, however short the election timeout is. Until one has succeeded, the round trip is unknown.
fn connect_timeout(wait_max: Duration, last: Option<Duration>, max: Duration) -> Duration {
    last.map_or(max, |last| wait_max.max(last * 2).min(max))
}

/// How long to redial rapidly after losing a connection. Most outages are short, and groups may be waiting
/// for the peer.
const URGENT_FOR: Duration = Duration::from_secs(60);
/// The minimum timeout for such a dial.
const URGENT_MIN: Duration = Duration::from_millis(100);
/// After that period, timeouts and pauses grow by this factor.
const RELAXED_FACTOR: u32 = 4;

/// How often a plain link checks whether it should move to TLS.
const TLS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The longest pause between announcements, as a multiple of `dial_backoff_max`.
const ANNOUNCE_BACKOFF: u32 = 4;

/// Exponential backoff between dials. Each pause is a random 50 to 100% of the nominal value, so nodes that
/// failed together do not redial together.
struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
    random: RandomState,
    draws: u64,
}

impl Backoff {
    fn new(min: Duration, max: Duration) -> Backoff {
        Backoff { min, max, next: min, random: RandomState::new(), draws: 0 }
    }

    fn reset(&mut self) {
        self.next = self.min;
    }

    fn next(&mut self) -> Duration {
        let pause = self.next;
        self.next = (self.next * 2).min(self.max);
        self.draws += 1;
        let jitter = self.random.hash_one(self.draws) % 1024;
        pause / 2 + pause / 2 * jitter as u32 / 1024
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dial_timeout_adapts_to_peer_distance() {
        let ms = Duration::from_millis;
        let timeouts = [None, Some(1), Some(200), Some(1_500)]
            .map(|last| connect_timeout(ms(100), last.map(ms), ms(2_000)));
        assert_eq!(timeouts, [2_000, 100, 400, 2_000].map(ms));
    }
}
