//! What a recovery is told, what it plans, and why it may fail.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, NodeId};

use crate::transport::TransportError;

/// Finds the argument of a split, from the parent, the child and the argument's CRC-32C.
pub type SplitArgument = Box<dyn Fn(GroupId, GroupId, u32) -> Option<Vec<u8>>>;

/// Makes the argument that ends a parent at a key, from the parent, its first key and that key.
type CutAt = Box<dyn Fn(GroupId, &[u8], &[u8]) -> Option<Vec<u8>>>;

/// Options for [`plan_recovery`](super::plan_recovery) and [`recover`](super::recover).
#[non_exhaustive]
pub struct RecoverOptions {
    /// The nodes that are gone for good. Their ids can never be used again.
    pub lost: Vec<NodeId>,
    /// Gives up the groups that have no survivor. A configured group starts again as empty, and a dynamic one is removed.
    pub discard_lost_groups: bool,
    /// Groups of [`RecoveryPlan::hindered`] whose hindered copies are deleted. They continue from an older copy, or have no survivor.
    /// A child that has ended and is named here needs no [`split_argument`](Self::split_argument). Without one, its parent keeps what older
    /// copy it has.
    pub give_up: Vec<GroupId>,
    /// A parent whose survivor missed a split has to be cut again. The engine keeps only a checksum of the argument, so it asks here.
    /// Without an answer, there is no plan. If the child has no survivor, it first asks about the child's living descendants, so that the
    /// parent can keep the rest; see also [`RecoveryPlan::may_overlap`]. A cut that `accepts_split` refuses is skipped. If the child may have
    /// absorbed its lower neighbour since, answer with where it begins now: the argument of its split would leave that data in both groups.
    /// For a child that was merged away, answers about its children and about the living group that has its data do as well, if that
    /// group was split off too.
    ///
    /// It is not asked if a survivor names the child's first key, and that key was the argument.
    pub split_argument: SplitArgument,
    /// For a machine that names its keys. A group that may share some with a living one is then hindered.
    #[doc(hidden)]
    pub cut_at: Option<CutAt>,
    /// Goes on if a state of [`RecoveryPlan::set_aside`] has an obstacle, or cannot be written. Keys that only it has are then lost.
    pub deletes_unsaved: bool,
    /// An existing directory on this machine for [`RecoveryPlan::saved_entries`]. Without one, those entries are lost.
    pub entries_dir: Option<PathBuf>,
    /// How long the chosen survivor may fail to apply its log or to write its snapshot before it counts as hindered; 30 s by default.
    /// Replicas that report no failure get 20 times as long, counted from when one last finished.
    pub patience: Duration,
    /// Is told each step as it begins, in words.
    pub on_step: Box<dyn Fn(&str)>,
}

impl RecoverOptions {
    /// The defaults, for these lost nodes.
    pub fn new(lost: &[NodeId]) -> RecoverOptions {
        RecoverOptions {
            lost: lost.to_vec(),
            discard_lost_groups: false,
            give_up: Vec::new(),
            split_argument: Box::new(|_, _, _| None),
            cut_at: None,
            deletes_unsaved: false,
            entries_dir: None,
            patience: Duration::from_secs(30),
            on_step: Box::new(|_| ()),
        }
    }
}

impl fmt::Debug for RecoverOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecoverOptions")
            .field("lost", &self.lost)
            .field("discard_lost_groups", &self.discard_lost_groups)
            .field("give_up", &self.give_up)
            .field("deletes_unsaved", &self.deletes_unsaved)
            .field("entries_dir", &self.entries_dir)
            .finish_non_exhaustive()
    }
}

/// What a recovery would do, or has done. All lists are ascending, and include system groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The nodes that remain.
    pub survivors: Vec<NodeId>,
    /// The groups that have just committed an entry by themselves. They are not touched.
    pub healthy: Vec<GroupId>,
    /// The groups that continue from one survivor.
    pub groups: Vec<GroupRecovery>,
    /// The groups that stay down, because their best survivor cannot use its log.
    pub hindered: Vec<HinderedGroup>,
    /// The groups of which no survivor has any state, and that [`RecoverOptions::discard_lost_groups`] gives up. A dynamic group
    /// that no survivor has ever heard of, or only as the parent of another, is missing here.
    pub without_survivor: Vec<GroupId>,
    /// The children of splits that the parent's survivor has not reached. Their splits are called off, and the parents keep the data.
    pub unborn: Vec<GroupId>,
    /// Pairs of a recovered group and a relative whose parent left no trace, and for which no argument was given. If the first missed
    /// that parent's split, both have the same data, which only the program can tell. The second may also be a group without a parent
    /// that has absorbed a child of the first, if that child was given up or the first starts again as empty.
    pub may_overlap: Vec<(GroupId, GroupId)>,
    /// The states that are cut, replaced or ended, and may have the last copy of some keys.
    pub set_aside: Vec<SetAside>,
    /// The files in [`RecoverOptions::entries_dir`] with the intact entries that followed damage in a log. Each line is a JSON object with
    /// an entry's `index`, `term`, `kind` and `payload`, in hex. A log that was not saved has an obstacle instead. Empty in a plan.
    pub saved_entries: Vec<SetAside>,
    /// The last time at which each survivor is known to have heard a lost node, in milliseconds since 1970. A survivor that was in step
    /// with its groups lacks only the writes since about then.
    pub last_contacts_ms: Vec<(NodeId, u64)>,
    /// The time of the newest complete backup that a survivor took part in.
    pub last_backup_ms: Option<u64>,
    /// All keys in their order, if the machine has key ranges and any survivor has told its own.
    pub spans: Vec<KeySpan>,
}

/// Keys that one group has, according to the survivors' states. A split or a merge that is only in a log does not show.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeySpan {
    /// The group that begins here. Without a state, the span may have been that of several.
    pub group: GroupId,
    /// The first key.
    pub start: Vec<u8>,
    /// The first key after the span; `None` for the last.
    pub end: Option<Vec<u8>>,
    /// Whether a survivor has a readable state with these keys.
    pub has_state: bool,
}

/// A survivor's state that a recovery writes to a file, beside the node's snapshots. Nothing loads or removes that file, but it can be
/// restored as a cluster of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SetAside {
    /// The group.
    pub group: GroupId,
    /// The survivor.
    pub node: NodeId,
    /// The expected size of the file.
    pub bytes: u64,
    /// Why it will probably fail.
    pub obstacle: Option<String>,
    /// The path on that node, once it is written.
    pub file: Option<String>,
}

/// A group whose best copy cannot continue. Fix the cause and recover again, or see [`RecoverOptions::give_up`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HinderedGroup {
    /// The group.
    pub group: GroupId,
    /// The node with that copy.
    pub node: NodeId,
    /// What the node reports.
    pub why: String,
    /// The copy is intact, and only waits for another group or for its node's disk, usually for room.
    pub only_waits: bool,
}

/// How one group continues.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupRecovery {
    /// The group.
    pub group: GroupId,
    /// The survivor whose log is kept.
    pub node: NodeId,
    /// The end of that log; 0 for a group that starts again as empty. Any later write is lost, even if it was acknowledged.
    pub last: LogIndex,
    /// The highest index that a survivor knows to be committed. Entries after it are kept, although they may never have been
    /// acknowledged. It is beyond `last` if a longer replica is given up or quarantined, or if a region's copy was still catching up.
    pub commit: LogIndex,
    /// Damage has cut a survivor's log short, which went beyond `last`. Those writes are certainly lost.
    pub is_damaged: bool,
    /// Where that log ended before, if that is known.
    pub end_before_damage: Option<LogIndex>,
    /// The voters according to that log.
    pub old_voters: Vec<NodeId>,
    /// The voters once the other survivors have its snapshot.
    pub voters: Vec<NodeId>,
    /// The children whose splits that log lacks. Their data is cut out of it.
    pub cuts: Vec<GroupId>,
    /// The parent, if the group gets its state only when that one's log is applied.
    pub from_parent: Option<GroupId>,
    /// The survivors whose state a comparison has quarantined. `node` is one of them only if no other survivor has any state.
    pub quarantined: Vec<NodeId>,
}

/// Why a recovery did not begin, or did not finish. It can always be repeated, and then continues where it stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The list of nodes is not available.
    #[error("cannot list the cluster's nodes: {0}")]
    NoNodes(TransportError),
    /// Every node was named as lost.
    #[error("all nodes are named as lost, so there is nothing to recover from: restore a backup")]
    NoSurvivors,
    /// A node that was named as lost is running.
    #[error(
        "node {node} is named as lost, but node {heard_by} reports that it runs: leave it out, or stop it for good and try again"
    )]
    StillAnswers {
        /// The node.
        node: NodeId,
        /// A node that is in contact with it; itself if it answered the coordinator.
        heard_by: NodeId,
    },
    /// A node that was not named as lost failed to answer.
    #[error("node {node} does not answer ({error}): start it, or name it as lost, and try again")]
    Unreachable {
        /// The node.
        node: NodeId,
        /// What the transport said.
        error: TransportError,
    },
    /// Two survivors cannot reach each other, so their groups only appear to lack a majority.
    #[error("node {node} has no contact with node {other}: repair the network between them, and try again")]
    Partitioned {
        /// One survivor.
        node: NodeId,
        /// The other.
        other: NodeId,
    },
    /// Two survivors are from different sides of an earlier recovery.
    #[error(
        "nodes {node} and {other} are from different sides of an earlier recovery: stop the nodes of one side, name them as lost, and try again"
    )]
    OtherHistory {
        /// One survivor.
        node: NodeId,
        /// The other.
        other: NodeId,
    },
    /// A state cannot be written to a file. Nothing has replaced it. See [`RecoverOptions::deletes_unsaved`].
    #[error("node {node} cannot set its state of group {group} aside: {why}")]
    CannotSetAside {
        /// The group.
        group: GroupId,
        /// The survivor.
        node: NodeId,
        /// What the node reports.
        why: String,
    },
    /// Entries that follow damage cannot be read or written. They are still in their log. See [`RecoverOptions::deletes_unsaved`].
    #[error("cannot save the entries of group {group} that follow the damage on node {node} in {}: {why}", dir.display())]
    CannotSaveEntries {
        /// The group.
        group: GroupId,
        /// The survivor.
        node: NodeId,
        /// [`RecoverOptions::entries_dir`].
        dir: PathBuf,
        /// The cause.
        why: String,
    },
    /// A member of a group in [`RecoverOptions::give_up`] has not recorded that it stops.
    #[error(
        "node {node} has not stopped its replica of group {group}, so no copy is deleted: make sure that its log has room, and try again"
    )]
    CannotGiveUp {
        /// The group.
        group: GroupId,
        /// That member.
        node: NodeId,
    },
    /// [`RecoverOptions::split_argument`] gave no argument.
    #[error(
        "the survivor of group {parent} missed a split, and would hold data of group {child} too: supply an argument that cuts where \
         that group begins, or last began. The argument of its own split has the CRC-32C {crc:#010x}"
    )]
    UnknownSplit {
        /// The parent.
        parent: GroupId,
        /// The child, or a group that got some of its data by a later split or merge.
        child: GroupId,
        /// The checksum of the argument.
        crc: u32,
    },
    /// A group that the plan left alone needs a recovery now, or would lose more than planned.
    #[error("group {group} has changed since the plan was made: make a new plan")]
    PlanOutdated {
        /// The group.
        group: GroupId,
    },
    /// Groups still commit nothing after several attempts.
    #[error(
        "{count} groups still commit nothing, the first of them group {group}: check the survivors' logs and free disk space, and try again"
    )]
    Stuck {
        /// The first of them.
        group: GroupId,
        /// Their number.
        count: usize,
    },
}
