//! Node settings.

use std::fmt;
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use logdrive_net::settings::Settings;
use logdrive_shard::NodeId;

use crate::api::CoreSettings;
use crate::core::Fatal;
use crate::ids::{CoreId, PeerAddress};

/// The stack of each thread that calls the state machine: as much as a main thread gets, unless the
/// environment asks for more. Only the pages in use take memory.
pub(crate) fn machine_stack_bytes() -> usize {
    std::env::var("RUST_MIN_STACK").ok().and_then(|bytes| bytes.parse().ok()).unwrap_or(0).max(8 << 20)
}

/// The settings that a node starts with. Use [`NodeSettings::new`], because fields may be added.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// The cluster; never changes.
    pub cluster: u64,
    /// This node; never changes.
    pub node: NodeId,
    /// The data directory.
    pub dir: PathBuf,
    /// The address to listen on for peers. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// An already bound socket to use instead of `listen`. Useful for in-process clusters, whose nodes must
    /// know each other's ports before any of them starts.
    pub listener: Option<Arc<TcpListener>>,
    /// All nodes, this one included.
    pub nodes: Vec<PeerAddress>,
    /// The number of configured groups. Their ids are `1 ..= groups`; higher ids are for dynamic groups.
    pub groups: u64,
    /// The number of cores, each with its own executor. From feature level 6 on, a start with another number deals the groups out
    /// anew, which takes a copy of the logs. [`StartOptions::auto_cores`](crate::runtime::StartOptions::auto_cores) follows the machine instead.
    pub cores: u16,
    /// Pins executors to the allowed CPUs from this one on: see [`pinned_cpus`](crate::runtime::pinned_cpus). `None` leaves them
    /// unpinned, for nodes that share CPUs.
    pub pin_from: Option<usize>,
    /// How long to spin before parking, in microseconds. Only pinned executors spin.
    pub spin_us: u64,
    /// Allows an empty directory, for the first start of a new cluster. All of `nodes` become voters in every
    /// group.
    pub bootstrap: bool,
    /// Allows an empty directory, for a new node joining an existing cluster. The node belongs to no group
    /// until a leader adds it. The other nodes must know it, from [`crate::runtime::Engine::add_node`] or
    /// their configuration.
    pub join: bool,
    /// The settings for every core, including leader priorities.
    pub core: CoreSettings,
    /// The runtime's limits and timeouts.
    pub runtime: RuntimeSettings,
    /// Callbacks into the embedding program.
    pub hooks: Hooks,
}

impl NodeSettings {
    /// Default settings with one unpinned core. The directory must already exist unless `bootstrap` or `join`
    /// is set.
    pub fn new(
        cluster: u64,
        node: NodeId,
        dir: impl Into<PathBuf>,
        listen: SocketAddr,
        nodes: Vec<PeerAddress>,
        groups: u64,
    ) -> NodeSettings {
        NodeSettings {
            cluster,
            node,
            dir: dir.into(),
            listen,
            listener: None,
            nodes,
            groups,
            cores: 1,
            pin_from: None,
            spin_us: 0,
            bootstrap: false,
            join: false,
            core: CoreSettings::default(),
            runtime: RuntimeSettings::default(),
            hooks: Hooks::default(),
        }
    }
}

/// Limits and timeouts for connections, the mesh, the embedding API's queues and the executors.
#[derive(Clone, Debug)]
pub struct RuntimeSettings {
    /// A peer that does not accept a connection within this time counts as unreachable.
    pub connect_timeout: Duration,
    /// A connection whose handshake takes longer is closed.
    pub handshake_timeout: Duration,
    /// The first pause after a failed dial; doubles with each failure, with jitter.
    pub dial_backoff_min: Duration,
    /// The longest pause.
    pub dial_backoff_max: Duration,
    /// The kernel's send and receive buffer size per connection. With 0, the kernel tunes them automatically.
    pub socket_buffer_bytes: usize,
    /// The maximum number of concurrent incoming handshakes. A further connection evicts an idle one or is
    /// closed immediately. Each peer that dials this node adds one for every core beyond the first.
    pub handshakes_max: u32,
    /// The maximum number of unanswered requests from one core to another. Further requests fail with `Busy`.
    pub mesh_requests_max: u32,
    /// Their maximum total payload. A larger request is admitted when it is the only one.
    pub mesh_bytes_max: u64,
    /// The maximum number of embedding API requests queued for one core. Further requests fail with `Busy`.
    pub queue_requests_max: u32,
    /// Their maximum total payload.
    pub queue_bytes_max: u64,
    /// How long shutdown waits for other nodes to take over leadership.
    pub hand_over_max: Duration,
    /// How long shutdown waits for services to return.
    pub services_stop_max: Duration,
    /// How long shutdown waits for pending requests.
    pub drain_max: Duration,
    /// The memory that each glommio executor registers with io_uring for its own I/O. The log has a separate ring and
    /// buffers.
    pub io_memory_bytes: usize,
    /// How the logs make their writes durable.
    pub durable_writes: logdrive_wal::DurableWrites,
    /// An executor looks for I/O this often while tasks are ready, or after each pass over them if that takes longer.
    pub preempt_timer: Duration,
    /// An executor with work wakes at least this often, and an idle one a tenth as often.
    pub wake_interval: Duration,
}

impl RuntimeSettings {
    pub(crate) fn for_calls(&self) -> Settings {
        Settings {
            connect_timeout: self.connect_timeout,
            handshake_timeout: self.handshake_timeout,
            dial_backoff_min: self.dial_backoff_min,
            dial_backoff_max: self.dial_backoff_max,
            queue_requests_max: self.queue_requests_max,
            queue_bytes_max: self.queue_bytes_max,
        }
    }
}

impl Default for RuntimeSettings {
    fn default() -> RuntimeSettings {
        let calls = Settings::default();
        RuntimeSettings {
            connect_timeout: calls.connect_timeout,
            handshake_timeout: calls.handshake_timeout,
            dial_backoff_min: calls.dial_backoff_min,
            dial_backoff_max: calls.dial_backoff_max,
            socket_buffer_bytes: 0,
            handshakes_max: 64,
            mesh_requests_max: 16_384,
            mesh_bytes_max: 16 << 20,
            queue_requests_max: calls.queue_requests_max,
            queue_bytes_max: calls.queue_bytes_max,
            hand_over_max: Duration::from_secs(5),
            services_stop_max: Duration::from_secs(5),
            drain_max: Duration::from_secs(5),
            io_memory_bytes: 512 << 10,
            durable_writes: logdrive_wal::DurableWrites::Auto,
            preempt_timer: Duration::from_millis(2),
            wake_interval: Duration::from_millis(10),
        }
    }
}

/// Callbacks into the embedding program.
#[derive(Clone)]
pub struct Hooks {
    /// Called on the node's thread that hits a [`Fatal`] error. The default prints the message and exits
    /// with code 70; the node recovers when restarted. If the hook returns, all cores stop as if the process
    /// had crashed, and [`crate::runtime::Engine::shutdown`] returns the error.
    pub on_fatal: Arc<dyn Fn(&Fatal) + Send + Sync>,
    /// Called on a core's thread while it replays its log, with the bytes done and the total.
    pub on_progress: Arc<dyn Fn(CoreId, u64, u64) + Send + Sync>,
}

/// The exit code after a fatal error (`EX_SOFTWARE` in sysexits.h).
pub const EXIT_FATAL: i32 = 70;

impl Default for Hooks {
    fn default() -> Hooks {
        Hooks {
            on_fatal: Arc::new(|fatal| {
                print_before_exit(&format!("logdrive: {fatal}"));
                std::process::exit(EXIT_FATAL);
            }),
            on_progress: Arc::new(|_, _, _| {}),
        }
    }
}

/// Prints a line just before the process ends. It avoids `eprintln`, whose output the test harness would
/// capture and never show.
pub(crate) fn print_before_exit(line: &str) {
    // If stderr fails, there is nothing left to do but exit.
    let _ = writeln!(std::io::stderr(), "{line}");
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooks")
    }
}

/// How long to wait for a core to answer a status request.
pub const ANSWER_MAX: Duration = Duration::from_secs(5);
