//! The state of simulated nodes and cores, across restarts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use logdrive::api::Error;
use logdrive::core::{Core, CoreId, DiskStore, GroupRegistry, GroupSetup, GroupSummary, PortId};
use logdrive::mesh::Mesh;
use logdrive::node::PeersMemory;
use logdrive::wire::BootNames;
use logdrive_shard::{Moment, NodeId};
use logdrive_wal::SimPlatter;

use super::clock::{Nanos, NodeClock};
use super::core_stall::CoreStall;
use super::disk::{DiskEvents, WatchedDisk};
use super::faults::{Stop, TurnPoint};
use super::machine::{AppliedLog, Machine, Program};
use super::mesh::SimMeshQueue;
use super::store::jobs::Jobs;
use super::store::{Call, Journal};

/// A production core with simulated disks and the simulator's state machine.
pub type SimCore = Core<WatchedDisk, Machine>;

/// Index of a core among the cores of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CoreAt(pub usize);

/// The volatile state of a running core.
pub(super) struct RunningCore {
    pub(super) core: SimCore,
    /// The embedding program's port, used for operator commands and direct requests.
    pub(super) port: PortId,
    /// Its mesh endpoint, which identifies clients by connection number.
    pub(super) mesh: Mesh<u32>,
    /// Attempts forwarded by other cores, keyed by origin and token.
    pub(super) remote_attempts: BTreeMap<(CoreId, u64), u64>,
    /// Requests that the mesh rejected since the last turn: connection, attempt, error.
    pub(super) refusals: Vec<(u32, u64, Error)>,
    /// The connection behind each link.
    pub(super) connections: Vec<usize>,
    pub(super) applied: AppliedLog,
    pub(super) jobs: Jobs,
    pub(super) disk_events: Option<DiskEvents>,
    /// The state of all groups after the last turn, by slot.
    pub(super) summaries: Vec<GroupSummary>,
    /// The core's activity counters after the last turn. Group state cannot change unless they do.
    pub(super) steps: [u64; 3],
    /// The log's durable end after the last turn. Rewriting old segments advances it without any Raft step.
    pub(super) durable_end: u64,
}

/// The state of a core across restarts.
pub(super) struct CoreState {
    /// Its node, from 0.
    pub(super) node: usize,
    pub(super) id: CoreId,
    pub(super) platter: SimPlatter,
    /// Its snapshot disk.
    pub(super) snapshots: SimPlatter,
    /// The last log blocks written before the previous stop.
    pub(super) last_blocks: Vec<(String, u64)>,
    /// By slot, as of its last turn.
    pub(super) groups: Vec<GroupSetup>,
    /// How many of them are configured.
    pub(super) configured: usize,
    /// The names of its node's boots, each with the log end at which it began.
    pub(super) names: BootNames,
    pub(super) live: Option<RunningCore>,
    /// The core's last reading of the node's clock.
    pub(super) read_clock: Moment,
    /// Time of its next turn; `NEVER` while it is down.
    pub(super) turn_at: Nanos,
    /// Turns since the last external input.
    pub(super) turns_without_input: u32,
    /// Duration of a turn.
    pub(super) turn_takes: Nanos,
    /// A stall of this core alone.
    pub(super) stall: CoreStall,
    /// When the last operation in flight on its log disk completes.
    pub(super) disk_busy_until: Nanos,
}

/// What a backup holds.
pub(super) struct Backup {
    pub(super) boot: u64,
    pub(super) memory: PeersMemory,
    pub(super) store: Vec<Call>,
    /// For each core: log disk, snapshot disk and boot names.
    pub(super) cores: Vec<(SimPlatter, SimPlatter, BootNames)>,
}

/// The state of a node across restarts.
pub(super) struct SimNode {
    pub(super) id: NodeId,
    pub(super) cores: std::ops::Range<usize>,
    pub(super) clock: NodeClock,
    /// How far faults have stepped its system clock.
    pub(super) wall_step_ms: i64,
    /// Indexed by `sender * cores + receiver`; empty while the node is down.
    pub(super) lanes: Vec<SimMeshQueue>,
    pub(super) boot: u64,
    /// The id of its data directory.
    pub(super) incarnation: u64,
    /// Its machine on disk, which each start rebuilds from the journal.
    pub(super) store: Option<DiskStore>,
    pub(super) journal: Arc<Mutex<Journal>>,
    /// Rebuilt at each start.
    pub(super) registry: Arc<GroupRegistry>,
    pub(super) memory: PeersMemory,
    /// The cluster's feature level as this node knows it. Persisted before the cores learn of it.
    pub(super) level: u16,
    pub(super) is_up: bool,
    /// The process gets no CPU until then.
    pub(super) paused_until: Nanos,
    /// It was wiped, rolled back or abandoned, and no peer may accept it.
    pub(super) has_lost_data: bool,
    /// Number of stops since it lost its data.
    pub(super) refused_starts: u32,
    /// A disk fault hit it in this or an earlier boot, so its log may be poisoned, full or impossible to
    /// open.
    pub(super) disk_is_suspect: bool,
    /// A planned crash: the point in a turn, how it stops, and the downtime.
    pub(super) pending_crash: Option<(TurnPoint, Stop, Nanos)>,
    /// Planned startup crashes: disk operations before the crash, how it stops, and repetitions.
    pub(super) startup_crash: Option<(u16, Stop, u8)>,
    pub(super) backup: Option<Backup>,
    /// The bug in its state machine, if any.
    pub(super) program: Program,
    /// Scale of its timeouts, in thousandths.
    pub(super) timeouts_permille: u16,
    /// Time of its scheduled start, or `NEVER`.
    pub(super) starts_at: Nanos,
    /// Consecutive starts that failed because of its disks.
    pub(super) refusals: u32,
    /// Scheduled starts are ignored, so that it stays down while the others heal.
    pub(super) stays_down: bool,
}

impl SimNode {
    /// Whether it is running and not paused.
    pub(super) fn responds(&self, now: Nanos) -> bool {
        self.is_up && self.paused_until <= now
    }
}
