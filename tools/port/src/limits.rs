//! The addresses and limits for clients. The Redis frontend uses all of them, and any other node those of its `[clients]`.

use std::net::SocketAddr;
use std::time::Duration;

use logdrive_shard::NodeId;

/// The settings of a node's Redis frontend. The other nodes' client addresses come from the engine's node table.
#[derive(Clone, Debug)]
pub struct FrontDoorConfig {
    /// The cluster id. It is part of the 40 hex digits that identify a node to clients.
    pub cluster: u64,
    /// The client address. Each core has its own listener.
    pub listen: SocketAddr,
    /// The number of executors on this node.
    pub cores: u16,
    /// The number of groups, with ids `1 ..= groups`. Each owns a range of the 16,384 slots.
    pub groups: u64,
    /// The engine's limit for one proposal; also the longest argument accepted.
    pub payload_bytes_max: u32,
    /// The limits.
    pub limits: Limits,
}

/// A second address per node, for replica reads. Clients treat an address as either a master or a replica, but a node leads some
/// groups and follows others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// The listen address. Its connections start in READONLY mode.
    pub listen: SocketAddr,
    /// Where clients reach the replicas of all nodes, `host:port`, this one included.
    pub nodes: Vec<(NodeId, String)>,
}

/// The frontend's limits, per core unless stated otherwise. See also [`ResourceLimits`].
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Client connections per core. Further clients get `-ERR max number of clients reached`.
    pub connections_max: u32,
    /// Unanswered requests per connection. Reading pauses at this limit.
    pub pipeline_requests_max: u32,
    /// Their total size. Reading pauses at this limit, but one request is always accepted.
    pub pipeline_bytes_max: u32,
    /// Unsent reply bytes per connection at which reading pauses. If the client reads nothing for a while, reading resumes,
    /// because it may be writing a whole pipeline first.
    pub output_bytes_max: u32,
    /// Arguments of one request.
    pub arguments_max: u32,
    /// Bytes of one request.
    pub request_bytes_max: u32,
    /// Requests waiting for a leader or for a busy group.
    pub parked_requests_max: u32,
    /// Their total size.
    pub parked_bytes_max: u64,
    /// How long a request waits for a leader or for log space before it is refused, in milliseconds.
    pub park_ms: u64,
    /// How long a request waits for an overloaded engine before it gets `-BUSY`, in milliseconds.
    pub busy_ms: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections_max: 10_000,
            pipeline_requests_max: 1_024,
            pipeline_bytes_max: 1 << 20,
            output_bytes_max: 1 << 20,
            arguments_max: 65_536,
            request_bytes_max: 8 << 20,
            parked_requests_max: 16_384,
            parked_bytes_max: 32 << 20,
            park_ms: 5_000,
            busy_ms: 200,
        }
    }
}

impl Limits {
    /// [`Limits::park_ms`] as a duration.
    #[inline]
    pub fn park(&self) -> Duration {
        Duration::from_millis(self.park_ms)
    }

    /// [`Limits::busy_ms`] as a duration.
    #[inline]
    pub fn busy(&self) -> Duration {
        Duration::from_millis(self.busy_ms)
    }
}

/// The frontend's limits on memory, files and scripts, per core unless stated otherwise. Start from [`ResourceLimits::default`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResourceLimits {
    /// The process's memory usage, in bytes, above which commands that may allocate get `-OOM`. 0 means no limit, but
    /// `logdrive serve` replaces it with three quarters of the available memory. Requests and replies may take a tenth more.
    pub memory_bytes_max: u64,
    /// File descriptors of the process that are reserved for the log and for peer connections.
    pub files_reserved: u32,
    /// Unsent reply bytes at which a client that reads nothing for ten seconds is disconnected.
    pub unread_bytes_max: u64,
    /// The same limit for all clients together. Of those that read nothing, the one with the largest backlog is disconnected.
    pub unread_bytes_sum_max: u64,
    /// The work that one script may do, in Lua instructions. Library functions and commands count as many instructions as they are worth.
    pub script_work_max: u64,
    /// Unsent bytes beyond which a subscriber is disconnected instead of getting another message.
    pub subscriber_bytes_max: u64,
    /// The most that a hash, set, list, sorted set or stream may take from feature level 7, rounded down to a power of two from 1 MiB to
    /// 4 GiB. Each write carries the limit of its leader, so give all nodes the same.
    pub collection_bytes_max: u64,
}

impl Default for ResourceLimits {
    fn default() -> ResourceLimits {
        ResourceLimits {
            memory_bytes_max: 0,
            files_reserved: 64,
            unread_bytes_max: 256 << 20,
            unread_bytes_sum_max: 1 << 30,
            script_work_max: 2_000_000,
            subscriber_bytes_max: 32 << 20,
            collection_bytes_max: 1 << 30,
        }
    }
}

/// Why the frontend cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrontDoorError {
    /// Binding the client address failed.
    #[error("cannot listen for clients on {address}: {error}; is another process using the address?")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// A group needs at least one slot.
    #[error("{groups} groups cannot share 16384 slots; use 1 to 16384 groups")]
    Groups {
        /// As configured.
        groups: u64,
    },
    /// A node without a core.
    #[error("a node needs at least one core")]
    Cores,
    /// A limit is too low.
    #[error("frontend setting {name} is {value}; it must be at least {min}")]
    Limit {
        /// The setting.
        name: &'static str,
        /// Its value.
        value: u64,
        /// The smallest valid value.
        min: u64,
    },
}

impl FrontDoorConfig {
    /// Validates the settings, as a frontend does before it binds the address.
    pub fn check(&self, resources: &ResourceLimits) -> Result<(), FrontDoorError> {
        if !(1..=u64::from(logdrive::kv::slots::SLOTS)).contains(&self.groups) {
            return Err(FrontDoorError::Groups { groups: self.groups });
        }
        if self.cores == 0 {
            return Err(FrontDoorError::Cores);
        }
        let limits = &self.limits;
        let bounds = [
            ("connections_max", u64::from(limits.connections_max), 1),
            ("pipeline_requests_max", u64::from(limits.pipeline_requests_max), 1),
            ("pipeline_bytes_max", u64::from(limits.pipeline_bytes_max), 1),
            ("output_bytes_max", u64::from(limits.output_bytes_max), 1),
            ("unread_bytes_max", resources.unread_bytes_max, 1),
            ("unread_bytes_sum_max", resources.unread_bytes_sum_max, 1),
            ("script_work_max", resources.script_work_max, 10_000),
            ("subscriber_bytes_max", resources.subscriber_bytes_max, 64 * 1024),
            // The longest command every client sends: HELLO 3 AUTH user password SETNAME name.
            ("arguments_max", u64::from(limits.arguments_max), 16),
            ("request_bytes_max", u64::from(limits.request_bytes_max), 64 * 1024),
            ("payload_bytes_max", u64::from(self.payload_bytes_max), 64),
        ];
        match bounds.into_iter().find(|(_, value, min)| value < min) {
            Some((name, value, min)) => Err(FrontDoorError::Limit { name, value, min }),
            None => Ok(()),
        }
    }
}

/// No request is handled with an older view of the node list, the catalog, the security settings and the memory in use.
pub const TICK: Duration = Duration::from_millis(10);
