//! The Redis-cluster-style front door of a node: stock clients speak RESP2 or RESP3 with it as with a node of a Redis Cluster.
//!
//! On each core it accepts connections of its own (SO_REUSEPORT); a connection's requests go from there to whatever core its
//! groups live on. From the socket inwards:
//!
//! - `net`, `socket`: sockets and tasks. The only part that knows the runtime.
//! - `desk`: the front door of one core as a state machine: bytes and answers in, requests and bytes out. Everything below has no clock,
//!   no socket and no engine, but a `Backend`, so that order, parking and timeouts are tested as they are.
//! - `request`: the parser, and why it is not a crate's. `reply`: the encoder.
//! - `commands`, `shape`, `table`, `describe`: what each command does, how its reply is told, which there are, and what COMMAND tells of them. `barrier`: the ones that need all groups or cores.
//! - `typed`, `transaction`: hashes, sets, lists and sorted sets; MULTI, EXEC and WATCH.
//! - `scripts`: Lua.
//! - `expiry`, `scan`: commands that know when keys end; those about all keys of the node.
//! - `session`, `ring`, `lanes`, `output`: one connection, its unanswered requests, their order and their waiting for leaders, and the
//!   answers it has not taken.
//! - `admin`: what operators ask: groups, their leaders, the draining of a node. `upgrade`: the level of the cluster.
//! - `access`, `auth`: what a connection may do, and how it logs in.
//! - `clients`, `slowlog`: who is connected, and what took long. `observer`: what the node's monitoring reads.
//! - `cluster`, `slots`, `info`: what clients are told about nodes, slots and state.
//!
//! Semantics worth knowing:
//!
//! - A slot belongs to a group (group g of G owns `[(g-1)*16384/G, g*16384/G)`), and is served by its leader; others answer MOVED.
//! - Replies keep the order of requests; requests of a connection to one group take effect in order, too. GET is linearizable; after
//!   READONLY nodes that do not lead answer reads from what they applied, which may be stale.
//! - A request that finds no leader was never appended. It waits (bounded in number, bytes and time, see [`Limits`]), then gets
//!   `-CLUSTERDOWN`. `-BUSY` and `-OUTOFSPACE` also mean that nothing was written. `-INDETERMINATE` means it may or may not have been.
//! - DBSIZE and INFO's keyspace count the keys of the groups this node leads, as a node of a Redis Cluster counts its own.
//! - WAIT answers how many other nodes have all acknowledged writes for certain (a majority less the leader), at once: it never waits for more.
//!
//! Deliberately absent: every command whose behaviour would differ from that of Redis. They get `-ERR unknown command`.

mod access;
mod admin;
mod auth;
mod backend;
mod barrier;
mod charge;
mod clients;
mod cluster;
mod commands;
mod config;
mod describe;
mod desk;
mod expiry;
#[cfg(test)]
mod fake;
mod hub;
mod info;
mod lanes;
mod listen;
mod net;
mod nodes;
mod observer;
mod output;
mod replicas;
mod reply;
mod request;
mod ring;
mod scan;
mod scripts;
mod session;
mod shape;
mod slots;
mod slowlog;
mod socket;
mod table;
mod transaction;
mod typed;
mod upgrade;

use std::net::TcpListener;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

pub use config::{FrontDoorConfig, FrontDoorError, Limits, ReplicaDoor};
use logdrive::runtime::{CoreClient, Service};
use logdrive_shard::NodeId;
pub use observer::{ClientMeter, ClientStats, Observer};
pub use scripts::Machine;

use crate::security::Security;
use backend::Topology;
use desk::Desk;
use hub::{Hub, Shared};
use net::{Front, PortBackend};

/// Opens the client address (an address in use is an error here, before anything is started) and returns what
/// [`Engine::start`](logdrive::runtime::Engine::start) runs on each core.
pub fn service(config: FrontDoorConfig) -> Result<Box<Service>, FrontDoorError> {
    config.check()?;
    let first = listen::listen_patiently(config.listen)?;
    service_on(first, config)
}

/// As [`service`], on a socket that listens already and that nobody else listens with: for programs that must know the port before
/// the node starts.
pub fn service_on(listener: TcpListener, config: FrontDoorConfig) -> Result<Box<Service>, FrontDoorError> {
    config.check()?;
    serve(listen::share(listener, config.cores)?, Vec::new(), config, Vec::new(), Arc::default(), None)
}

/// As [`service`], with a second address for reads from replicas.
pub fn service_with_replicas(
    config: FrontDoorConfig,
    replicas: ReplicaDoor,
) -> Result<Box<Service>, FrontDoorError> {
    service_with_security(config, Some(replicas), Arc::default(), None)
}

/// As [`service_with_replicas`], with TLS and accounts as `security` demands them, and with the node's monitoring if it has any.
pub fn service_with_security(
    config: FrontDoorConfig,
    replicas: Option<ReplicaDoor>,
    security: Arc<Security>,
    observer: Option<Arc<dyn Observer>>,
) -> Result<Box<Service>, FrontDoorError> {
    config.check()?;
    let open = |address| listen::share(listen::listen_patiently(address)?, config.cores);
    let first = open(config.listen)?;
    let (second, nodes) = match replicas {
        Some(replicas) => (open(replicas.listen)?, replicas.nodes),
        None => (Vec::new(), Vec::new()),
    };
    serve(first, second, config, nodes, security, observer)
}

/// `first` and `second` are by core; `second` is empty if replicas have no addresses of their own.
fn serve(
    first: Vec<TcpListener>,
    second: Vec<TcpListener>,
    config: FrontDoorConfig,
    replicas: Vec<(NodeId, String)>,
    security: Arc<Security>,
    observer: Option<Arc<dyn Observer>>,
) -> Result<Box<Service>, FrontDoorError> {
    let mut second = second.into_iter();
    let listeners = first.into_iter().map(|first| Mutex::new(Some((first, second.next()))));
    let listeners: Vec<_> = listeners.collect();
    let mut shared = Shared::new(config.cores);
    shared.security = security;
    shared.observer = observer;
    let shared = Arc::new(shared);
    if let Some(observer) = &shared.observer {
        observer.attach(ClientMeter(Arc::downgrade(&shared)));
    }
    let replicas: Arc<[(NodeId, String)]> = replicas.into();
    Ok(Box::new(move |client: CoreClient| {
        let core = usize::from(client.core().0);
        let listener = listeners.get(core).and_then(|place| {
            // A panic elsewhere cannot have left the socket half taken.
            place.lock().unwrap_or_else(PoisonError::into_inner).take()
        });
        let (shared, config, replicas) = (shared.clone(), config.clone(), replicas.clone());
        Box::pin(async move {
            match listener {
                Some(listeners) => run(client, listeners, shared, (config, replicas)).await,
                None => {
                    tracing::error!(core, "the front door was opened for fewer cores than the engine has")
                }
            }
        })
    }))
}

async fn run(
    client: CoreClient,
    (first, second): (TcpListener, Option<TcpListener>),
    shared: Arc<Shared>,
    (config, replicas): (FrontDoorConfig, Arc<[(NodeId, String)]>),
) {
    let topology = Topology::new(config.cluster, client.node(), &client.nodes(), &replicas, client.groups());
    let Some(topology) = topology else {
        tracing::error!("the engine's nodes or groups are not those the front door was checked with");
        return;
    };
    let port = Rc::new(client.open_port());
    let backend = PortBackend { client: client.clone(), port: port.clone() };
    let core = usize::from(client.core().0);
    let hub = Hub::new(backend, topology, config.limits, config.payload_bytes_max, shared, core);
    let listeners = (listen::adopt(first), second.map(listen::adopt));
    Front::serve((client, config.cluster, replicas), port, Desk::new(hub), listeners).await;
}
