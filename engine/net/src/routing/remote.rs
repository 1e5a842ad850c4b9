//! The cluster as a client outside it knows it, and that client's logins.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use std::{fmt, io};

use logdrive_shard::NodeId;

use super::dial::DIAL_PATIENCE;
use crate::connection::Connection;
use crate::executor::{self, sleep};
use crate::handshake::{HandshakeFailed, within};
use crate::resolve::{AddressCache, look_up};
use crate::secrets::read_password;
use crate::settings::Settings;
use crate::tls::ClientTls;
use crate::wire::handshake::HANDSHAKE_HEADER_LEN;
use crate::wire::requests::{Message, Target, VERSION_WITH_CANCELS, VERSION_WITH_TARGETS, Welcome};

/// The largest answer to a login.
const WELCOME_BYTES_MAX: usize = 1 << 20;
/// A node hashes passwords at a low priority, and delays its answer after wrong ones.
const LOGIN_MAX: Duration = Duration::from_secs(30);
/// Each seed is asked this much after the one before, so that a silent one delays little, and most logins cost one hash.
const SEED_STAGGER: Duration = Duration::from_millis(250);
/// A node of the cluster has answered, but does not take this connection.
const DECLINED: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// Whom a dial wants.
#[derive(Clone, Copy)]
pub(super) enum Goal {
    Any,
    Node(NodeId),
    Target(Target),
}

/// How a client finds a cluster, and logs in.
#[derive(Default)]
#[non_exhaustive]
pub struct RemoteOptions {
    /// The client addresses of some nodes, as `host:port`.
    pub seeds: Vec<String>,
    /// Empty for no login.
    pub user: String,
    /// The user's password.
    pub password: Vec<u8>,
    /// A file that replaces the password before each login.
    pub password_file: Option<PathBuf>,
    /// `None` for plain connections.
    pub tls: Option<Arc<dyn ClientTls>>,
    /// Gets what the nodes say about the cluster, on the client's thread.
    #[allow(clippy::type_complexity, reason = "it is one callback")]
    pub on_welcome: Option<Box<dyn Fn(&Welcome) + Send + Sync>>,
}

/// Why the latest dials have failed.
#[derive(Clone, Debug, Default)]
pub struct DialFailures(BTreeMap<String, (bool, String)>);

impl DialFailures {
    /// Whether a node has refused the login, or one side the other's TLS.
    pub fn has_refusal(&self) -> bool {
        self.0.values().any(|(is_refusal, _)| *is_refusal)
    }

    /// Whether a dial has failed without such a refusal.
    #[doc(hidden)]
    pub fn has_other_failure(&self) -> bool {
        self.0.values().any(|(is_refusal, _)| !*is_refusal)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn of(what: &str, error: impl fmt::Display) -> DialFailures {
        DialFailures([(what.to_owned(), (false, error.to_string()))].into())
    }
}

impl fmt::Display for DialFailures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.0.iter().map(|(address, (_, reason))| format!("{address}: {reason}"));
        f.write_str(&Vec::from_iter(all).join("; "))
    }
}

/// What the client's thread shares with its callers.
pub(crate) struct Cluster {
    options: RemoteOptions,
    pub(crate) settings: Settings,
    known: Mutex<Known>,
    /// The highest feature level that a node has named.
    level: AtomicU16,
}

#[derive(Default)]
struct Known {
    /// The first welcome, with the latest history since.
    first: Option<Welcome>,
    /// A node that is behind may not list them all, so each stays until it is removed.
    nodes: BTreeMap<NodeId, String>,
    caches: BTreeMap<String, Arc<AddressCache>>,
    /// The addresses at which a node that can relay has answered. One that fails stays, since it may be a load balancer.
    relays: BTreeSet<String>,
    password: Vec<u8>,
    failures: DialFailures,
}

impl Cluster {
    pub(crate) fn new(options: RemoteOptions) -> Cluster {
        let settings = Settings { handshake_timeout: LOGIN_MAX, ..Settings::default() };
        let known = Known { password: options.password.clone(), ..Known::default() };
        Cluster { options, settings, known: known.into(), level: 0.into() }
    }

    /// The first of `addresses` at which a login succeeds, and its connection.
    pub(super) async fn find<'a>(
        &self,
        addresses: &'a [String],
        goal: Goal,
    ) -> Option<(&'a String, (Connection, u16))> {
        let ask = async |(address, turn): (&'a String, u32)| {
            sleep(SEED_STAGGER * turn).await;
            self.log_in(address, goal, 0).await.ok().map(|dialled| (address, dialled))
        };
        let mut dials = Vec::from_iter(addresses.iter().zip(0..).map(|address| Box::pin(ask(address))));
        let mut found = None;
        poll_fn(|context| {
            dials.retain_mut(|dial| {
                dial.as_mut().poll(context).map(|it| found = found.take().or(it)).is_pending()
            });
            if found.is_some() || dials.is_empty() { Poll::Ready(found.take()) } else { Poll::Pending }
        })
        .await
    }

    /// The addresses that the client began with.
    pub(super) fn seeds(&self) -> &[String] {
        &self.options.seeds
    }

    /// Asks the seeds for the nodes, until one answers.
    pub(crate) async fn discover(&self) -> bool {
        let is_found = self.find(self.seeds(), Goal::Any).await.is_some();
        let Known { nodes, failures, .. } = &mut *self.known();
        failures.0.retain(|failed, _| !is_found || nodes.values().any(|address| address == failed));
        is_found
    }

    /// Whether the latest dial of every known node has failed. They may all have moved or been replaced, which no relay would say.
    pub(crate) fn has_lost_all_nodes(&self) -> bool {
        let known = self.known();
        known.nodes.values().all(|address| known.failures.0.contains_key(address))
    }

    /// Whether that of every relay has failed too.
    fn is_out_of_reach(&self) -> bool {
        let known = self.known();
        known.nodes.values().chain(&known.relays).all(|address| known.failures.0.contains_key(address))
    }

    pub(crate) fn failures(&self) -> DialFailures {
        // One node's refusal explains nothing while another takes the client.
        let (is_out_of_reach, mut failures) = (self.is_out_of_reach(), self.known().failures.clone());
        failures.0.values_mut().for_each(|(is_refusal, _)| *is_refusal &= is_out_of_reach);
        failures
    }

    pub(crate) fn payload_bytes_max(&self) -> u32 {
        self.known().first.as_ref().map_or(0, |first| first.payload_bytes_max)
    }

    pub(crate) fn history(&self) -> (u64, u64) {
        let ids = |first: &Welcome| (first.cluster, first.recoveries.last().copied().unwrap_or(0));
        self.known().first.as_ref().map_or((0, 0), ids)
    }

    pub(super) fn level(&self) -> u16 {
        self.level.load(Ordering::Relaxed)
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.known().nodes.keys().copied().collect()
    }

    /// Dials `address`, and notes the outcome.
    pub(super) async fn log_in(
        &self,
        address: &str,
        goal: Goal,
        failures: usize,
    ) -> Result<(Connection, u16), HandshakeFailed> {
        let attempt = async {
            let cache = self.known().caches.entry(address.to_owned()).or_default().clone();
            let found = look_up(&cache, address.to_owned(), DIAL_PATIENCE).await?;
            let socket = connect_any(&found, failures, self.settings.connect_timeout).await?;
            let mut connection = Connection::new(socket, 0)?;
            if let Some(tls) = &self.options.tls {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                connection.dial_tls_as_client(&**tls, host.trim_matches(['[', ']'])).await?;
            }
            let (mut login, user) = (Vec::new(), self.options.user.clone().into_bytes());
            if let Goal::Target(target) = goal {
                target.encode(&mut login);
            }
            Message::Login { version: VERSION_WITH_CANCELS, user }.encode(&self.password(), &mut login);
            connection.write_all(login).await?;
            let welcome = receive_welcome(&connection).await?;
            self.learn(&welcome)?;
            if welcome.version >= VERSION_WITH_TARGETS {
                self.known().relays.insert(address.to_owned());
            } else if matches!(goal, Goal::Node(node) if node == welcome.node) {
                self.known().relays.remove(address);
            }
            match goal {
                Goal::Node(node) if node != welcome.node => {
                    Err(declined(format!("it is node {} instead of {node}", welcome.node)).into())
                }
                _ => Ok((connection, welcome.version)),
            }
        };
        // Shorter than the caller's limit, so that a time-out is noted too.
        let result = within(self.settings.handshake_timeout.mul_f32(0.9), attempt).await;
        self.note(address, goal, result.as_ref().err());
        result
    }

    fn note(&self, address: &str, goal: Goal, error: Option<&HandshakeFailed>) {
        let failures = &mut self.known().failures;
        let Some(error) = error else { return drop(failures.0.remove(address)) };
        let kind = if let HandshakeFailed::Io(error) = error { Some(error.kind()) } else { None };
        // Neither says anything against the address.
        if matches!(goal, Goal::Target(target) if target.core.is_some() || kind == Some(DECLINED)) {
            return;
        }
        failures.0.insert(address.to_owned(), (kind == Some(io::ErrorKind::InvalidData), error.to_string()));
    }

    /// While its file is being replaced, the last password stays in use.
    fn password(&self) -> Vec<u8> {
        if let Some(Ok(password)) = self.options.password_file.as_deref().map(read_password) {
            self.known().password = password.into();
        }
        self.known().password.clone()
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.known().first.as_ref().map_or(Duration::ZERO, |first| first.election_timeout)
    }

    /// The address that the cluster lists for a node.
    pub(super) fn address(&self, node: NodeId) -> Option<String> {
        self.known().nodes.get(&node).cloned()
    }

    /// The relays in a random order, which spreads the clients over them. The first has not failed, if possible.
    pub(super) fn relays(&self) -> Vec<String> {
        let (known, order) = (self.known(), RandomState::new());
        let mut relays = Vec::from_iter(known.relays.iter().cloned());
        relays.sort_by_key(|address| order.hash_one(address));
        if let Some(at) = relays.iter().position(|address| !known.failures.0.contains_key(address)) {
            relays.swap(0, at);
        }
        relays
    }

    /// A node that another address leads to explains no failure.
    pub(super) fn on_detour(&self, listed: &str) {
        self.known().failures.0.remove(listed);
    }

    pub(super) fn learn(&self, welcome: &Welcome) -> io::Result<()> {
        let Known { first, nodes, failures, relays, caches, .. } = &mut *self.known();
        let first = first.get_or_insert_with(|| welcome.clone());
        // Sessions and group ids mean nothing in another cluster.
        if welcome.cluster != first.cluster {
            let (found, wanted) = (welcome.cluster, first.cluster);
            return Err(refusal(format!("it belongs to cluster {found} instead of {wanted}: connect anew")));
        }
        self.level.fetch_max(welcome.level, Ordering::Relaxed);
        // A node that is behind names an earlier recovery, or none.
        if welcome.recoveries.last().is_some_and(|id| !first.recoveries.contains(id)) {
            first.recoveries.clone_from(&welcome.recoveries);
        }
        let mut forget =
            |address: String| (failures.0.remove(&address), relays.remove(&address), caches.remove(&address));
        for listed in &welcome.nodes {
            let address = String::from_utf8_lossy(&listed.address).into_owned();
            nodes.insert(listed.node, address.clone()).filter(|former| *former != address).map(&mut forget);
        }
        welcome.removed.iter().filter_map(|node| nodes.remove(node)).for_each(|address| _ = forget(address));
        self.options.on_welcome.iter().for_each(|on_welcome| on_welcome(welcome));
        Ok(())
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A name such as `localhost` often has an address at which nothing listens.
async fn connect_any(
    addresses: &[std::net::SocketAddr],
    failures: usize,
    timeout: Duration,
) -> io::Result<std::os::fd::OwnedFd> {
    let mut result = Err(io::ErrorKind::NotFound.into());
    for address in addresses.iter().cycle().skip(failures % addresses.len()).take(addresses.len()) {
        result = executor::connect(*address, timeout).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn receive_welcome(connection: &Connection) -> Result<Welcome, HandshakeFailed> {
    let mut bytes = vec![0; HANDSHAKE_HEADER_LEN];
    connection.read_exact(&mut bytes).await.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            io::Error::other("closed before the login: is it a client address, and does it require TLS?")
        }
        _ => error,
    })?;
    match Message::announced_len(&bytes) {
        Ok(Some(len @ ..=WELCOME_BYTES_MAX)) => bytes.resize(len, 0),
        // The listener's own refusals are lines of text. They say that it is full.
        _ if bytes[0] == b'-' => {
            let mut rest = [0; 512];
            let count = connection.read(&mut rest).await.unwrap_or(0);
            let text = String::from_utf8_lossy(&[&bytes[1..], &rest[..count]].concat()).into_owned();
            return Err(
                io::Error::other(text.lines().next().unwrap_or_default().escape_debug().to_string()).into()
            );
        }
        _ => return Err(refusal("it is not the client address of a logdrive node".to_owned()).into()),
    }
    connection.read_exact(&mut bytes[HANDSHAKE_HEADER_LEN..]).await?;
    match Message::decode(&bytes)? {
        (Message::Welcome { welcome }, _) => Ok(*welcome),
        (Message::Refused { is_final }, reason) => {
            let reason = String::from_utf8_lossy(reason).into_owned();
            Err(if is_final { refusal(reason) } else { declined(reason) }.into())
        }
        _ => Err(HandshakeFailed::Unexpected),
    }
}

fn declined(reason: String) -> io::Error {
    io::Error::new(DECLINED, reason)
}

fn refusal(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_that_cannot_relay_to_any_known_node_is_asked_again() {
        let (cluster, node) = (Cluster::new(RemoteOptions::default()), NodeId(1));
        cluster.known().nodes.insert(node, "old:1".into());
        cluster.known().relays.insert("seed:1".into());
        cluster.note("old:1", Goal::Node(node), Some(&HandshakeFailed::TimedOut));
        let unknown = HandshakeFailed::from(declined("it is not in the cluster".into()));
        cluster.note("seed:1", Goal::Target(Target { node, core: None }), Some(&unknown));
        assert!(cluster.has_lost_all_nodes() && !cluster.is_out_of_reach());
        cluster.on_detour("old:1");
        assert!(!cluster.has_lost_all_nodes());
    }

    #[test]
    fn client_keeps_the_latest_history_in_any_order_of_welcomes() {
        let cluster = Cluster::new(RemoteOptions::default());
        for (recoveries, latest) in [(&[5, 3][..], 3), (&[5], 3), (&[], 3), (&[5, 3, 4], 4), (&[5, 3], 4)] {
            let welcome = Welcome { cluster: 1, recoveries: recoveries.into(), ..Welcome::default() };
            cluster.learn(&welcome).unwrap();
            assert_eq!(cluster.history(), (1, latest));
        }
    }
}
