//! The node's Redis frontend. Stock clients talk to it in RESP2 or RESP3 as they would to a Redis Cluster node.
//!
//! Each core accepts its own connections (SO_REUSEPORT) and forwards each request to the core that runs its group. From the socket inwards:
//!
//! - `net`: the `Server`, with its sockets and tasks.
//! - `frontend`: one core's connections as a state machine. It consumes bytes and engine completions, and produces engine requests and bytes.
//!   It has no clock or socket and reaches the engine through a `Backend`, so tests exercise the real ordering, parking and timeout code.
//! - `scripts`: Lua, and the state machines that run it.
//! - `commands`: the dispatch of a request, and the commands.
//! - `connection`: one client's rights, request order and output buffer. `info` writes INFO and the node's status.
//! - `context`: the state that connections share, per core and per node. It holds `clients`, `slow_log` and the cached
//!   replies of `cluster`.
//! - `script_turns`: the order in which scripts write to a slot.
//! - `blocking`: the clients that wait for keys, and how the state machines wake them.
//! - `pipeline`: one client's unanswered requests.
//! - `table`: one row per command, with its name, arity, flags, keys and rights.
//! - `pubsub`: the subscriptions of a node and of each core, and the messages on their way. `slots` maps keys to groups.
//! - `resp`: the reply encoder.
//! - `budget`, `allowance`: the node's memory for clients, and how a reply is kept within it.
//! - [`shortage`]: what the process is short of.
//!
//! The request parser, the admin commands, listening, [`security`], [`memory`] and [`disk_space`] are those of `logdrive-server`.
//!
//! A module imports only from those that are listed after it. To add a command, describe it in `table` and dispatch it in `commands`.
//! Commands on collections need only the row, which names an operation of `logdrive-kv`. `CONTRIBUTING.md` lists the steps.
//!
//! Semantics:
//!
//! - Each slot belongs to a group: group g of G starts with `[(g-1)*16384/G, g*16384/G)`. The leader serves the slot, and other nodes reply MOVED.
//! - Replies come in request order, and a connection's requests to one group take effect in order. GET is linearizable. After READONLY,
//!   followers serve reads from their applied state, which may be stale.
//! - A request that finds no leader has not been appended. It is parked (bounded in count, bytes and time; see [`Limits`]) and then fails
//!   with `-CLUSTERDOWN`. `-BUSY` and `-OUTOFSPACE` also mean that nothing was written. `-INDETERMINATE` means that the outcome is unknown.
//! - DBSIZE and INFO keyspace count the keys of the groups that this node leads, just as a Redis Cluster node counts its own keys.
//!   DBSIZE, FLUSHALL, KEYS and SCAN fail rather than let a client that asks all nodes miss a key; see `connection::all_keys`.
//! - WAIT never blocks. It returns the number of other nodes that are certain to have every acknowledged write: a majority minus the leader.
//!
//! Deliberately absent: any command that would behave differently from Redis. Those get `-ERR unknown command`.

mod allowance;
mod backend;
mod blocking;
mod budget;
mod clients;
mod cluster;
mod commands;
mod connection;
mod context;
#[cfg(test)]
mod fake;
mod frontend;
mod full_log;
mod handovers;
mod info;
mod memory_charge;
mod net;
mod pipeline;
mod pubsub;
mod resp;
mod script_request;
mod script_turns;
mod scripts;
pub mod shortage;
mod slots;
mod slow_log;
mod start;
mod table;

use std::net::TcpListener;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use logdrive::runtime::{CoreClient, Service};
use logdrive_catalog::CatalogService;
#[doc(inline)]
pub use logdrive_port::limits::{FrontDoorConfig, FrontDoorError, Limits, ReplicaConfig, ResourceLimits};
use logdrive_port::net::listen;
#[doc(inline)]
pub use logdrive_port::observer::{ClientMeter, ClientStats, Observer};
use logdrive_port::security::Security;
#[doc(hidden)]
pub use logdrive_port::{admin_json, written::WrittenBytes};
use logdrive_shard::NodeId;
pub use scripts::{Machine, StoreGroup, StoreMachine};
#[doc(hidden)]
pub use start::{start_engine, start_engine_on_any_executor, start_engine_with_options};

use backend::Topology;
use context::{CoreContext, NodeContext};
use frontend::Frontend;
use net::{PortBackend, Server};

/// Whether this process's store is short of disk space, and what damage it has found.
pub mod disk_space {
    #[doc(inline)]
    pub use logdrive_port::disk_space::{damaged_files, is_low, set_low};
}

/// Measures the memory that this process uses, and the memory available to it.
pub mod memory {
    #[doc(inline)]
    pub use logdrive_port::memory::{
        available_bytes, count_allocations_with, measure_with, private_bytes, resident_bytes, set_overhead,
        used_bytes,
    };
}

/// A node's requirements for connections: TLS and a login. All cores share one [`Security`], which can change at run time.
pub mod security {
    #[doc(inline)]
    pub use logdrive_port::security::{
        Account, Accounts, AccountsError, DEFAULT_USER, PasswordHash, Policy, Report, Right, Rights,
        Security, generate_password,
    };
}

/// The optional parts of a frontend. Start from [`ServiceOptions::default`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// A listener to use instead of binding the client address, as in [`service_on`].
    pub listener: Option<TcpListener>,
    /// A second address, for reads from replicas.
    pub replicas: Option<ReplicaConfig>,
    /// Limits on memory and files.
    pub resources: ResourceLimits,
    /// TLS and login requirements.
    pub security: Arc<Security>,
    /// The node's monitoring.
    pub observer: Option<Arc<dyn Observer>>,
    /// With a catalog, whose service must run too, the frontend follows groups that move and split.
    pub catalog: Option<CatalogService>,
    /// Whether a large reply to a read is built only once there is memory for it. Set this if the state machine is [`Machine`] or
    /// [`StoreMachine`]. No other understands such reads.
    pub limits_replies: bool,
    /// Whether a leader serves reads under its [lease](logdrive::api::ReadPolicy::LeaderLease), without asking its followers. They are
    /// then linearizable only while the nodes' clocks run at nearly the same rate.
    pub lease_reads: bool,
    /// The program's source commit, for INFO.
    pub commit: Option<&'static str>,
}

/// Binds the client address and returns the service that the [engine](logdrive::runtime::StartOptions::services) runs on each core.
/// An address in use fails here, before anything has started. The service needs no glommio; see [`CoreClient::opt_out_of_glommio`].
pub fn service(config: FrontDoorConfig) -> Result<Box<Service>, FrontDoorError> {
    service_with_options(config, ServiceOptions::default())
}

/// Like [`service`], on an existing listener that is not shared. For programs that must know the port before the node starts.
pub fn service_on(listener: TcpListener, config: FrontDoorConfig) -> Result<Box<Service>, FrontDoorError> {
    service_with_options(config, ServiceOptions { listener: Some(listener), ..ServiceOptions::default() })
}

/// Like [`service`], with a second address for reads from replicas.
pub fn service_with_replicas(
    config: FrontDoorConfig,
    replicas: ReplicaConfig,
) -> Result<Box<Service>, FrontDoorError> {
    service_with_options(config, ServiceOptions { replicas: Some(replicas), ..ServiceOptions::default() })
}

/// Like [`service`], with options.
pub fn service_with_options(
    config: FrontDoorConfig,
    options: ServiceOptions,
) -> Result<Box<Service>, FrontDoorError> {
    let ServiceOptions {
        listener,
        replicas,
        resources,
        security,
        observer,
        catalog,
        limits_replies,
        lease_reads,
        commit,
    } = options;
    config.check(&resources)?;
    let open = |address| listen::share(listen::listen_with_retry(address)?, config.cores);
    let first = match listener {
        Some(listener) => listen::share(listener, config.cores)?,
        None => open(config.listen)?,
    };
    let (second, replicas) = match replicas {
        Some(replicas) => (open(replicas.listen)?, replicas.nodes),
        None => (Vec::new(), Vec::new()),
    };
    let mut second = second.into_iter();
    let of_core = |first| Mutex::new(Some([first].into_iter().chain(second.next()).collect()));
    let listeners: Vec<_> = first.into_iter().map(of_core).collect();
    let mut shared = NodeContext::new(config.cores);
    shared.resources = resources;
    shared.security = security;
    shared.observer = observer;
    shared.catalog = catalog;
    shared.limits_replies = limits_replies;
    shared.lease_reads = lease_reads;
    shared.commit = commit;
    let shared = Arc::new(shared);
    if let Some(observer) = &shared.observer {
        let hub = Arc::downgrade(&shared.hub);
        observer.attach(ClientMeter::new(&shared.cores, &shared.security, Some(hub)));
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
                    tracing::error!(
                        core,
                        "the Redis frontend was configured for fewer cores than the engine has"
                    )
                }
            }
        })
    }))
}

async fn run(
    client: CoreClient,
    listeners: Vec<TcpListener>,
    shared: Arc<NodeContext>,
    (config, replicas): (FrontDoorConfig, Arc<[(NodeId, String)]>),
) {
    let topology = Topology::new(config.cluster, client.node(), &client.nodes(), &replicas, client.groups());
    let Some(topology) = topology else {
        tracing::error!("the engine's nodes or groups do not match the Redis frontend's configuration");
        return;
    };
    let port = Rc::new(client.open_port());
    let backend = PortBackend::new(client.clone(), port.clone(), shared.lease_reads);
    let core = usize::from(client.core().0);
    let context = CoreContext::new(backend, topology, config.limits, config.payload_bytes_max, shared, core);
    Server::serve((client, config.cluster, replicas), port, Frontend::new(context), listeners).await;
}
