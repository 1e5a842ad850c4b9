//! The cluster as a client outside it knows it, and that client's logins.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use std::{fmt, io};

use logdrive_shard::NodeId;

use super::dial::{DIAL_PATIENCE, Dial, Dialler};
use crate::connection::Connection;
use crate::executor::{self, sleep};
use crate::handshake::{HandshakeFailed, within};
use crate::resolve::{AddressCache, look_up};
use crate::settings::Settings;
use crate::tls::ClientTls;
use crate::wire::handshake::HANDSHAKE_HEADER_LEN;
use crate::wire::requests::{Message, VERSION_WITH_CANCELS, Welcome};

/// The largest answer to a login.
const WELCOME_BYTES_MAX: usize = 1 << 20;
/// A node hashes passwords at a low priority, and delays its answer after wrong ones.
const LOGIN_MAX: Duration = Duration::from_secs(30);
/// Each seed is asked this much after the one before, so that a silent one delays little, and most logins cost one hash.
const SEED_STAGGER: Duration = Duration::from_millis(250);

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
}

#[derive(Default)]
struct Known {
    /// The first welcome, with the highest level and the latest history since.
    first: Option<Welcome>,
    /// A node that is behind may not list them all, so each stays until it is removed.
    nodes: BTreeMap<NodeId, (String, Arc<AddressCache>)>,
    failures: DialFailures,
}

impl Cluster {
    pub(crate) fn new(options: RemoteOptions) -> Cluster {
        let settings = Settings { handshake_timeout: LOGIN_MAX, ..Settings::default() };
        Cluster { options, settings, known: Mutex::default() }
    }

    /// Asks the seeds for the nodes, until one answers.
    pub(crate) async fn discover(&self) -> bool {
        let ask = async |(seed, turn): (&String, u32)| {
            sleep(SEED_STAGGER * turn).await;
            self.log_in(seed, &Arc::default(), None, 0).await.is_ok()
        };
        let mut dials = Vec::from_iter(self.options.seeds.iter().zip(0..).map(|seed| Box::pin(ask(seed))));
        let mut is_found = false;
        poll_fn(|context| {
            dials.retain_mut(|dial| dial.as_mut().poll(context).map(|is_ok| is_found |= is_ok).is_pending());
            if is_found || dials.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        let Known { nodes, failures, .. } = &mut *self.known();
        failures.0.retain(|failed, _| !is_found || nodes.values().any(|(address, _)| address == failed));
        is_found
    }

    /// Whether the latest dial of every known node has failed. They may all have new addresses.
    pub(crate) fn is_out_of_reach(&self) -> bool {
        let known = self.known();
        known.nodes.values().all(|(address, _)| known.failures.0.contains_key(address))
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
        self.known().first.as_ref().map_or(0, |first| first.level)
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.known().nodes.keys().copied().collect()
    }

    pub(super) fn dialler(self: &Arc<Cluster>, node: NodeId) -> Option<Box<dyn Dialler>> {
        let (address, cache) = self.known().nodes.get(&node)?.clone();
        Some(Box::new(ClientDialler { cluster: self.clone(), node, address, cache }))
    }

    /// Dials `address`, and notes the outcome.
    async fn log_in(
        &self,
        address: &str,
        cache: &Arc<AddressCache>,
        node: Option<NodeId>,
        failures: usize,
    ) -> Result<(Connection, u16), HandshakeFailed> {
        let attempt = async {
            let found = look_up(cache, address.to_owned(), DIAL_PATIENCE).await?;
            let socket = connect_any(&found, failures, self.settings.connect_timeout).await?;
            let mut connection = Connection::new(socket, 0)?;
            if let Some(tls) = &self.options.tls {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                connection.dial_tls_as_client(&**tls, host.trim_matches(['[', ']'])).await?;
            }
            let (mut login, user) = (Vec::new(), self.options.user.clone().into_bytes());
            Message::Login { version: VERSION_WITH_CANCELS, user }.encode(&self.options.password, &mut login);
            connection.write_all(login).await?;
            let welcome = receive_welcome(&connection).await?;
            self.learn(&welcome, node)?;
            Ok((connection, welcome.version))
        };
        // Shorter than the caller's limit, so that a time-out is noted too.
        let result = within(self.settings.handshake_timeout.mul_f32(0.9), attempt).await;
        let failures = &mut self.known().failures.0;
        match &result {
            Ok(_) => failures.remove(address),
            Err(error) => {
                let kind = if let HandshakeFailed::Io(error) = error { Some(error.kind()) } else { None };
                let is_refusal = kind == Some(io::ErrorKind::InvalidData);
                failures.insert(address.to_owned(), (is_refusal, error.to_string()))
            }
        };
        result
    }

    fn learn(&self, welcome: &Welcome, dialled: Option<NodeId>) -> io::Result<()> {
        let Known { first, nodes, failures } = &mut *self.known();
        let first = first.get_or_insert_with(|| welcome.clone());
        // Sessions and group ids mean nothing in another cluster.
        if welcome.cluster != first.cluster {
            let (found, wanted) = (welcome.cluster, first.cluster);
            return Err(refusal(format!("it belongs to cluster {found} instead of {wanted}: connect anew")));
        }
        first.level = first.level.max(welcome.level);
        // A node that is behind names an earlier recovery, or none.
        if welcome.recoveries.last().is_some_and(|id| !first.recoveries.contains(id)) {
            first.recoveries.clone_from(&welcome.recoveries);
        }
        for listed in &welcome.nodes {
            let address = String::from_utf8_lossy(&listed.address).into_owned();
            if nodes.get(&listed.node).is_none_or(|(known, _)| *known != address) {
                let former = nodes.insert(listed.node, (address, Arc::default()));
                former.and_then(|(address, _)| failures.0.remove(&address));
            }
        }
        for (address, _) in welcome.removed.iter().filter_map(|node| nodes.remove(node)) {
            failures.0.remove(&address);
        }
        self.options.on_welcome.iter().for_each(|on_welcome| on_welcome(welcome));
        match dialled.filter(|node| *node != welcome.node) {
            Some(node) => Err(io::Error::other(format!("it is node {} instead of {node}", welcome.node))),
            None => Ok(()),
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct ClientDialler {
    cluster: Arc<Cluster>,
    node: NodeId,
    address: String,
    cache: Arc<AddressCache>,
}

impl Dialler for ClientDialler {
    fn node(&self) -> NodeId {
        self.node
    }

    fn settings(&self) -> Settings {
        self.cluster.settings
    }

    fn dial(&self, failures: usize) -> Dial<'_> {
        Box::pin(self.cluster.log_in(&self.address, &self.cache, Some(self.node), failures))
    }

    fn election_timeout(&self) -> Duration {
        self.cluster.known().first.as_ref().map_or(Duration::ZERO, |first| first.election_timeout)
    }

    fn is_outdated(&self, _: &Connection) -> bool {
        self.cluster.known().nodes.get(&self.node).is_none_or(|(address, _)| *address != self.address)
    }

    fn on_welcome(&self, welcome: &Welcome) -> Result<(), HandshakeFailed> {
        Ok(self.cluster.learn(welcome, Some(self.node))?)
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
            Err(if is_final { refusal(reason) } else { io::Error::other(reason) }.into())
        }
        _ => Err(HandshakeFailed::Unexpected),
    }
}

fn refusal(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_keeps_the_latest_history_in_any_order_of_welcomes() {
        let cluster = Cluster::new(RemoteOptions::default());
        for (recoveries, latest) in [(&[5, 3][..], 3), (&[5], 3), (&[], 3), (&[5, 3, 4], 4), (&[5, 3], 4)] {
            let welcome = Welcome { cluster: 1, recoveries: recoveries.into(), ..Welcome::default() };
            cluster.learn(&welcome, None).unwrap();
            assert_eq!(cluster.history(), (1, latest));
        }
    }
}
