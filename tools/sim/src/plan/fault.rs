//! Faults as data. The plan determines the whole list in advance (`fault_schedule`), so it can
//! be printed, replayed and minimised. A fault keeps its number when others are removed.
//!
//! Variant and field names are the format of fault files. The names in reports are JSON keys.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::disk_fault;
use super::disk_fault::Rot;
use super::disk_fault_text::DiskFaultText;
use super::trap::Trap;
use crate::clock::{MILLISECOND, Nanos};

/// A fault's number in its run's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FaultId(pub u32);

/// A scheduled fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// Its number.
    pub id: FaultId,
    /// Start time.
    pub at: Nanos,
    /// Duration; 0 for instantaneous faults such as a reset.
    pub span: Nanos,
    /// Kind and parameters.
    pub what: FaultKind,
}

/// The node that a fault hits. Indexes wrap around, so that a list also applies to a smaller cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FaultTarget {
    /// This node, counted from 0.
    Node(u32),
    /// The current leader of this group (counted from 0). The fault is skipped if there is none.
    LeaderOf(u32),
}

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    /// A clean shutdown.
    Clean,
    /// Killed: completed writes stay in the device's cache, and writes in flight may still land.
    Kill,
    /// Power loss: unsynced writes are kept, lost or torn.
    PowerLoss,
}

/// A crash point within a core's turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnPoint {
    /// After inputs are received, before the turn.
    BeforeTurn,
    /// After the turn, before any output is sent.
    AfterTurn,
    /// After frames are sent on this many links.
    AfterFrames(u8),
    /// After all frames are sent, before any answer.
    BeforeAnswers,
    /// After this many more operations on the log disk.
    InDisk(u16),
    /// After this many more operations on the snapshot disk.
    InSnapshotDisk(u16),
}

/// Directions of a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutDirection {
    /// Traffic is blocked both ways.
    Both,
    /// Traffic to the inside nodes is blocked.
    Inward,
    /// Traffic from the inside nodes is blocked.
    Outward,
}

/// What a bad link does to the frames of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkTrouble {
    /// Lost frames per thousand.
    pub lost_permille: u16,
    /// Duplicated frames per thousand.
    pub twice_permille: u16,
    /// Reordered frames per thousand.
    pub overtakes_permille: u16,
    /// Frames with a flipped bit, per thousand.
    pub damaged_permille: u16,
    /// Maximum extra latency.
    pub delay: Nanos,
}

/// How often a state machine panics at a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BugKind {
    /// Once.
    Once,
    /// Whenever this node applies it.
    Here,
    /// Whenever any node applies it.
    Everywhere,
}

/// What goes wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FaultKind {
    /// A process stops, and restarts after the span.
    Crash {
        /// The target node.
        whom: FaultTarget,
        /// How the process stops.
        how: Stop,
    },
    /// A process stops when one of its cores next reaches `point`, and restarts after the span.
    CrashInTurn {
        /// The target node.
        whom: FaultTarget,
        /// The crash point.
        point: TurnPoint,
        /// How the process stops.
        how: Stop,
    },
    /// A process stops, then crashes repeatedly during startup.
    CrashInStart {
        /// The target node.
        whom: FaultTarget,
        /// How the process stops.
        how: Stop,
        /// Log disk operations before the first startup crash; each later one allows a few more.
        operations: u16,
        /// Number of startup crashes.
        times: u8,
    },
    /// A scripted sequence of faults that rarely coincide by chance.
    Trap {
        /// Index of the group whose leader is targeted.
        group: u32,
        /// The script.
        what: Trap,
        /// Random bits for the script's choices.
        choice: u32,
    },
    /// A leader's disks become slower than its followers'; then it crashes.
    CrashSlowLeader {
        /// Index of the group whose leader is targeted.
        group: u32,
        /// Maximum latency of a disk operation.
        slow: Nanos,
        /// How the process stops.
        how: Stop,
        /// Another node that crashes with it.
        companion: Option<u32>,
    },
    /// All nodes lose power, and restart at random times within the span.
    Blackout,
    /// A process gets no CPU.
    Pause {
        /// The target node.
        whom: FaultTarget,
    },
    /// One core gets no CPU while the rest of its node runs.
    Aside {
        /// The target node.
        whom: FaultTarget,
        /// Core index within the node.
        core: u32,
        /// Begin the stall after the next turn, before its output is sent.
        after_turn: bool,
    },
    /// A process is down for half the span, then catches up on a slow disk for the other half.
    Straggle {
        /// The target node.
        whom: FaultTarget,
        /// Maximum latency of a disk operation.
        slow: Nanos,
    },
    /// A core runs slowly.
    SlowCore {
        /// Node index.
        node: u32,
        /// Core index within the node.
        core: u32,
        /// Duration of each turn.
        turn: Nanos,
    },
    /// The node's directories are copied; after the span it is killed and restarted on the copy. Its peers
    /// must always refuse it.
    Restore {
        /// Node index.
        node: u32,
    },
    /// The node is killed and started on an empty directory, with a new incarnation. Its peers must refuse it for ever.
    Wipe {
        /// Node index.
        node: u32,
    },
    /// The state machine panics on a command. A fixed program is started after the span.
    Bug {
        /// Node index.
        node: u32,
        /// Number of commands applied before the panic.
        after: u16,
        /// Whether and where the panic recurs.
        kind: BugKind,
    },
    /// A command kills every process that applies it, again after each restart, until the span is over.
    FatalEntry {
        /// Number of requests that are sent before it.
        after: u16,
        /// Whether a fixed program is started then. If not, the nodes take minutes to find out.
        restarts: bool,
    },
    /// A node restarts with different timeouts, and after the span with its usual ones.
    Retimed {
        /// Node index.
        node: u32,
        /// Scale of the timeouts, in thousandths.
        permille: u16,
    },
    /// Traffic between the `inside` nodes and the rest is blocked.
    Partition {
        /// Bit set of nodes.
        inside: u16,
        /// The blocked direction.
        ways: CutDirection,
        /// Whether affected connections are reset instead of hanging.
        breaks: bool,
    },
    /// A partition in which one node can still reach both sides.
    Bridge {
        /// The node.
        node: u32,
        /// Bit set of the nodes on one side.
        inside: u16,
    },
    /// Two nodes cannot reach each other, but both reach all others.
    Apart {
        /// One of them, from 0.
        one: u32,
        /// The other one.
        other: u32,
        /// Whether affected connections are reset instead of hanging.
        breaks: bool,
    },
    /// Traffic from one node to another is blocked.
    Cut {
        /// Index of the sending node.
        from: u32,
        /// Index of the receiving node.
        to: u32,
    },
    /// A bad link from one node to another.
    Link {
        /// Index of the sending node.
        from: u32,
        /// Index of the receiving node.
        to: u32,
        /// Error rates and delay.
        trouble: LinkTrouble,
    },
    /// Frames from one node to another are held, then delivered together after the span.
    Clog {
        /// Index of the sending node.
        from: u32,
        /// Index of the receiving node.
        to: u32,
    },
    /// A connection is reset and re-established.
    Reset {
        /// Connection index.
        connection: u32,
    },
    /// The clock of a node jumps ahead.
    ClockStep {
        /// Node index.
        node: u32,
        /// Size of the jump.
        ahead: Nanos,
    },
    /// A node's clock runs fast or slow.
    ClockDrift {
        /// Node index.
        node: u32,
        /// Parts per million.
        ppm: i32,
    },
    /// System clocks step, and return when the fault ends.
    WallStep {
        /// Bit `n` stands for node index `n`.
        nodes: u32,
        /// The size of the step.
        by_ms: i64,
        /// The nodes restart at once.
        reboots: bool,
    },
    /// An operator requests a leadership transfer.
    Transfer {
        /// Group, from 0.
        group: u32,
        /// To this node, from 0.
        to: u32,
    },
    /// An operator requests a membership change.
    Change {
        /// Group, from 0.
        group: u32,
        /// Selects among the changes possible at that time.
        choice: u32,
    },
    /// A node's disks are slow.
    DiskSlow {
        /// Node index.
        node: u32,
        /// Maximum latency of a disk operation.
        up_to: Nanos,
    },
    /// A node's disks are full or nearly full.
    DiskFull {
        /// Node index.
        node: u32,
        /// Free bytes.
        left: u32,
    },
    /// All of a node's disk operations fail until one restart has failed.
    DiskGone {
        /// Node index.
        node: u32,
    },
    /// A log block is damaged at rest, if enough copies stay intact.
    Rot {
        /// Node index.
        node: u32,
        /// Core index within the node.
        core: u32,
        /// Selects among the eligible blocks.
        place: u32,
        /// The kind of damage.
        what: Rot,
    },
    /// An operator requests snapshots of some groups on a node.
    Snapshots {
        /// Node index.
        node: u32,
        /// The first group, from 0.
        group: u32,
        /// Number of consecutive groups.
        count: u32,
    },
    /// A snapshot block is damaged at rest, if enough copies stay intact.
    SnapshotRot {
        /// Node index.
        node: u32,
        /// Core index within the node.
        core: u32,
        /// Selects among the eligible blocks.
        place: u32,
        /// The kind of damage.
        what: Rot,
    },
    /// An operation on the snapshot disk misbehaves.
    SnapshotDisk {
        /// Node index.
        node: u32,
        /// Core index within the node.
        core: u32,
        /// What happens to which operation.
        #[serde(with = "DiskFaultText")]
        fault: logdrive_wal::Fault,
    },
    /// An operation on the log disk misbehaves.
    Disk {
        /// Node index.
        node: u32,
        /// Core index within the node.
        core: u32,
        /// What happens to which operation.
        #[serde(with = "DiskFaultText")]
        fault: logdrive_wal::Fault,
    },
    /// A snapshot file or bundle is deleted, if enough copies stay intact.
    #[non_exhaustive]
    SnapshotDeleted {
        /// Node index.
        node: u32,
        /// Core index within the node.
        core: u32,
        /// Selects the file, and whether the core hears of the loss before it reads the file or restarts.
        place: u32,
    },
}

impl FaultKind {
    /// Its name in reports and in counts.
    pub fn name(&self) -> &'static str {
        match self {
            FaultKind::Crash { how: Stop::Clean, .. } => "clean stop",
            FaultKind::Crash { how: Stop::Kill, .. } => "kill",
            FaultKind::Crash { how: Stop::PowerLoss, .. } => "power loss",
            FaultKind::CrashInTurn { .. } => "crash in a turn",
            FaultKind::CrashInStart { .. } => "crash while starting",
            FaultKind::Trap { what, .. } => what.name(),
            FaultKind::CrashSlowLeader { .. } => "slow leader lost",
            FaultKind::Blackout => "blackout",
            FaultKind::Pause { .. } => "pause",
            FaultKind::Aside { .. } => "core put aside",
            FaultKind::Straggle { .. } => "straggler",
            FaultKind::SlowCore { .. } => "slow core",
            FaultKind::Restore { .. } => "backup restored",
            FaultKind::Wipe { .. } => "disk wiped",
            FaultKind::Bug { .. } => "state machine panics",
            FaultKind::FatalEntry { .. } => "fatal entry",
            FaultKind::Retimed { .. } => "other times",
            FaultKind::Partition { ways: CutDirection::Both, .. } => "partition",
            FaultKind::Partition { .. } => "one-way partition",
            FaultKind::Bridge { .. } => "bridge partition",
            FaultKind::Apart { .. } => "two nodes apart",
            FaultKind::Cut { .. } => "one-way cut",
            FaultKind::Link { .. } => "bad link",
            FaultKind::Clog { .. } => "clog",
            FaultKind::Reset { .. } => "connection reset",
            FaultKind::ClockStep { .. } => "clock jump",
            FaultKind::ClockDrift { .. } => "clock drift",
            FaultKind::WallStep { .. } => "system clock step",
            FaultKind::Transfer { .. } => "leader transfer",
            FaultKind::Change { .. } => "membership change",
            FaultKind::DiskSlow { .. } => "slow disk",
            FaultKind::DiskFull { .. } => "full disk",
            FaultKind::DiskGone { .. } => "disk gone",
            FaultKind::Rot { what, .. } => what.name(),
            FaultKind::Disk { fault, .. } => disk_fault::name(fault),
            FaultKind::Snapshots { .. } => "snapshots ordered",
            FaultKind::SnapshotDeleted { .. } => "snapshot deleted",
            FaultKind::SnapshotRot { .. } => "snapshot damaged",
            FaultKind::SnapshotDisk { .. } => "snapshot disk fault",
        }
    }

    /// Whether the fault is counted when it hits an operation or block, rather than when it is injected.
    pub(crate) fn counts_on_hit(&self) -> bool {
        matches!(
            self,
            FaultKind::Disk { .. }
                | FaultKind::Rot { .. }
                | FaultKind::SnapshotDisk { .. }
                | FaultKind::SnapshotRot { .. }
                | FaultKind::SnapshotDeleted { .. }
        )
    }

    /// Every name.
    pub(crate) fn names() -> impl Iterator<Item = &'static str> {
        FaultKind::NAMES.into_iter().chain(["fatal entry", "system clock step", "snapshot deleted"])
    }

    /// Most names. The length is part of the type, so the array never grows; `Summary::faults` lists all.
    pub const NAMES: [&str; 63] = [
        "clean stop",
        "kill",
        "power loss",
        "crash in a turn",
        "crash while starting",
        "trap: writes of the leader of before",
        "trap: supporter restarts",
        "trap: supporter hears nothing",
        "trap: leader stalls",
        "trap: reads of a sleeper",
        "trap: crashes on a full disk",
        "trap: transfer broken",
        "trap: entries only the leader had",
        "trap: vote in doubt",
        "trap: writes of a process that is gone",
        "trap: entries that cannot be read",
        "trap: leader not heard in one group",
        "trap: repairs held back",
        "trap: slept through a removal",
        "slow leader lost",
        "blackout",
        "pause",
        "slow core",
        "core put aside",
        "straggler",
        "backup restored",
        "disk wiped",
        "state machine panics",
        "other times",
        "partition",
        "one-way partition",
        "bridge partition",
        "two nodes apart",
        "one-way cut",
        "bad link",
        "clog",
        "connection reset",
        "clock jump",
        "clock drift",
        "leader transfer",
        "membership change",
        "slow disk",
        "full disk",
        "snapshots ordered",
        "snapshot damaged",
        "snapshot disk fault",
        "block: bits flipped",
        "block: garbage",
        "block: stale",
        "block: unreadable",
        "block: write lost",
        "block: write misdirected",
        "block: write torn",
        "disk gone",
        "disk stall",
        "read fails",
        "read lies",
        "read short",
        "sync fails",
        "sync fails, then lies",
        "write fails",
        "write finds no room",
        "write short or torn",
    ];

    /// Whether a node may legitimately stop because of it, with a poisoned log or lost data.
    pub fn may_end_a_node(&self) -> bool {
        matches!(
            self,
            FaultKind::Disk { .. }
                | FaultKind::DiskFull { .. }
                | FaultKind::DiskGone { .. }
                | FaultKind::Rot { .. }
                | FaultKind::SnapshotDisk { .. }
                | FaultKind::SnapshotRot { .. }
                | FaultKind::SnapshotDeleted { .. }
                | FaultKind::Trap { what: Trap::FullDisk | Trap::OnlyCopy | Trap::Doubt, .. }
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fault { id, at, span, what } = self;
        let (at, span) = (*at as f64 / MILLISECOND as f64, *span as f64 / MILLISECOND as f64);
        write!(f, "#{} at {at:.3} ms", id.0)?;
        if span > 0.0 {
            write!(f, " for {span:.3} ms")?;
        }
        write!(f, ": {what:?}")
    }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `FaultTarget`")]
pub use FaultTarget as Whom;

#[doc(hidden)]
#[deprecated(note = "renamed to `CutDirection`")]
pub use CutDirection as Ways;
