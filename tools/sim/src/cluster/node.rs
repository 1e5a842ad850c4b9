//! The state of simulated nodes and cores, across restarts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use logdrive::api::Error;
use logdrive::core::{Core, CoreId, DiskJob, DiskStore, GroupRegistry, GroupSetup, GroupSummary, PortId};
use logdrive::mesh::Mesh;
use logdrive::node::PeersMemory;
use logdrive::wire::BootNames;
use logdrive_shard::{Moment, NodeId};
use logdrive_wal::SimDevice;

use super::disk::{DiskEvents, WatchedDisk};
use crate::clock::{Nanos, NodeClock};
use crate::machine::bug::Program;
use crate::machine::commands::AppliedLog;
use crate::machine::journal::{Call, Journal};
use crate::machine::room::Room;
use crate::machine::simulated::Machine;
use crate::plan::fault::{Stop, TurnPoint};

/// A production core with simulated disks and the simulator's state machine.
pub type SimCore = Core<WatchedDisk, Machine>;

/// Index of a core among the cores of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CoreAt(pub usize);

/// The volatile state of a running core.
pub(crate) struct RunningCore {
    pub(crate) core: SimCore,
    /// The embedding program's port, used for operator commands and direct requests.
    pub(crate) port: PortId,
    /// Its mesh endpoint, which identifies clients by connection number.
    pub(crate) mesh: Mesh<u32>,
    /// Attempts forwarded by other cores, keyed by origin and token.
    pub(crate) remote_attempts: BTreeMap<(CoreId, u64), u64>,
    /// Requests that the mesh rejected since the last turn: connection, attempt, error.
    pub(crate) refusals: Vec<(u32, u64, Error)>,
    /// The connection behind each link.
    pub(crate) connections: Vec<usize>,
    pub(crate) applied: AppliedLog,
    pub(crate) jobs: Jobs,
    pub(crate) disk_events: Option<DiskEvents>,
    /// The state of all groups after the last turn, by slot.
    pub(crate) summaries: Vec<GroupSummary>,
    /// The core's activity counters after the last turn. Group state cannot change unless they do.
    pub(crate) steps: [u64; 3],
    /// The log's durable end after the last turn. Rewriting old segments advances it without any Raft step.
    pub(crate) durable_end: u64,
}

/// The state of a core across restarts.
pub(crate) struct CoreState {
    /// Its node, from 0.
    pub(crate) node: usize,
    pub(crate) id: CoreId,
    pub(crate) device: SimDevice,
    pub(crate) manifest: super::manifest::LogManifest,
    /// Its snapshot disk.
    pub(crate) snapshots: SimDevice,
    /// The last log blocks written before the previous stop.
    pub(crate) last_blocks: Vec<(String, u64)>,
    /// By slot, as of its last turn.
    pub(crate) groups: Vec<GroupSetup>,
    /// How many of them are configured.
    pub(crate) configured: usize,
    /// The names of its node's boots, each with the log end at which it began.
    pub(crate) names: BootNames,
    pub(crate) live: Option<RunningCore>,
    /// The core's last reading of the node's clock.
    pub(crate) read_clock: Moment,
    /// Time of its next turn; `NEVER` while it is down.
    pub(crate) turn_at: Nanos,
    /// Turns since the last external input.
    pub(crate) turns_without_input: u32,
    /// Duration of a turn.
    pub(crate) turn_takes: Nanos,
    /// A stall of this core alone.
    pub(crate) stall: CoreStall,
    /// When the last operation in flight on its log disk completes.
    pub(crate) disk_busy_until: Nanos,
}

/// What a backup holds.
pub(crate) struct Backup {
    pub(crate) boot: u64,
    pub(crate) memory: PeersMemory,
    pub(crate) store: Vec<Call>,
    /// For each core: log disk, snapshot disk and boot names.
    pub(crate) cores: Vec<(SimDevice, SimDevice, BootNames)>,
}

/// The state of a node across restarts.
pub(crate) struct SimNode {
    pub(crate) id: NodeId,
    pub(crate) cores: std::ops::Range<usize>,
    pub(crate) clock: NodeClock,
    /// How far faults have stepped its system clock.
    pub(crate) wall_step_ms: i64,

    pub(crate) boot: u64,
    /// The id of its data directory.
    pub(crate) incarnation: u64,
    /// Its machine on disk, which each start rebuilds from the journal.
    pub(crate) store: Option<DiskStore>,
    pub(crate) journal: Arc<Mutex<Journal>>,
    /// Rebuilt at each start.
    pub(crate) registry: Arc<GroupRegistry>,
    /// The cores that the registry has asked for a turn.
    pub(crate) called: Arc<Mutex<Vec<CoreId>>>,
    pub(crate) memory: PeersMemory,
    /// The cluster's feature level as this node knows it. Persisted before the cores learn of it.
    pub(crate) level: u16,
    /// Set if the run has shortages.
    pub(crate) room: Option<Room>,
    pub(crate) is_up: bool,
    /// The process gets no CPU until then.
    pub(crate) paused_until: Nanos,
    /// It was wiped, rolled back or abandoned, and no peer may accept it.
    pub(crate) has_lost_data: bool,
    /// Number of stops since it lost its data.
    pub(crate) refused_starts: u32,
    /// A disk fault hit it in this or an earlier boot, so its log may be poisoned, full or impossible to
    /// open.
    pub(crate) disk_is_suspect: bool,
    /// A planned crash: the point in a turn, how it stops, and the downtime.
    pub(crate) pending_crash: Option<(TurnPoint, Stop, Nanos)>,
    /// Planned startup crashes: disk operations before the crash, how it stops, and repetitions.
    pub(crate) startup_crash: Option<(u16, Stop, u8)>,
    pub(crate) backup: Option<Backup>,
    /// The bug in its state machine, if any.
    pub(crate) program: Program,
    /// Scale of its timeouts, in thousandths.
    pub(crate) timeouts_permille: u16,
    /// Time of its scheduled start, or `NEVER`.
    pub(crate) starts_at: Nanos,
    /// Consecutive starts that failed because of its disks.
    pub(crate) refusals: u32,
    /// Scheduled starts are ignored, so that it stays down while the others heal.
    pub(crate) stays_down: bool,
}

impl SimNode {
    /// Whether it is running and not paused.
    pub(crate) fn responds(&self, now: Nanos) -> bool {
        self.is_up && self.paused_until <= now
    }
}

/// The cluster id.
pub(crate) const CLUSTER: u64 = 0x5EED;

/// A core's current or pending stall.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CoreStall {
    /// The core gets no CPU until this time.
    pub(crate) until: Nanos,
    /// Length of a stall that begins after the next turn, before its output is sent.
    pub(crate) after_turn: Nanos,
    /// The last turn's output has not been sent.
    pub(crate) has_unsent_output: bool,
}

/// A core's jobs, each with the time of its next step.
#[derive(Default)]
pub(crate) struct Jobs {
    pub(crate) waiting: Vec<(Nanos, DiskJob)>,
    pub(crate) done: Vec<(Nanos, DiskJob)>,
}
