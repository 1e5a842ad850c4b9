//! Deliberate core-level bugs, modelled on ones that other systems have shipped. `.ci/mutants` checks that each
//! is caught by its test in `.ci/mutants.txt`.
//!
//! They exist only in a debug build with the feature `mutants`, where `LOGDRIVE_MUTANT` enables one by name. In any
//! other build, each is the constant `false`.

#[doc(hidden)]
pub struct Mutant(&'static str);

impl Mutant {
    /// Whether this bug is enabled.
    #[inline(always)]
    pub fn on(&self) -> bool {
        cfg!(all(feature = "mutants", debug_assertions)) && chosen() == self.0
    }
}

fn chosen() -> &'static str {
    static CHOSEN: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("LOGDRIVE_MUTANT").unwrap_or_default())
}

/// A write counts as durable as soon as it is submitted, so the leader counts its own copy and a single voter
/// answers too early (etcd#14370).
pub const DURABLE_WHEN_WRITTEN: Mutant = Mutant("durable_when_written");
/// Append replies and votes are sent before their write is durable (tikv#994).
pub const VOUCHES_EARLY: Mutant = Mutant("vouches_early");
/// A lease is checked against the time when the read arrived, which may precede a pause.
pub const LEASE_BY_OLD_CLOCK: Mutant = Mutant("lease_by_old_clock");
/// After a restart, a member delays its vote according to the current settings instead of its earlier
/// promise.
pub const PROMISE_BY_SETTINGS: Mutant = Mutant("promise_by_settings");
/// Closed connections count as proof that a leader has ended, so its followers drop promises that a lease rests on.
pub const CLOSED_ENDS_PROMISE: Mutant = Mutant("closed_ends_promise");
/// The echo of a pulse that was sent before a read arrived confirms the read.
pub const EARLIER_ECHO_CONFIRMS: Mutant = Mutant("earlier_echo_confirms");
/// A pulse that arrives after a newer one brings back the support that was withdrawn between them.
pub const OVERTAKEN_PULSE_COUNTS: Mutant = Mutant("overtaken_pulse_counts");
/// Each link numbers its own connections, so a follower that comes back on another core repeats its support epochs.
pub const EPOCHS_PER_LINK: Mutant = Mutant("epochs_per_link");
/// A node that lost data is judged by its current log end, which includes everything it has written since.
pub const END_OF_TODAY: Mutant = Mutant("end_of_today");
/// Every member applies committed entries before they are durable in its log.
pub const APPLIES_UNDURABLE: Mutant = Mutant("applies_undurable");
/// A snapshot is written before the log has the entries that it covers.
pub const SNAPSHOT_BEFORE_LOG: Mutant = Mutant("snapshot_before_log");
/// A bundle of snapshots gets its name although its content was never synced.
pub(crate) const BUNDLE_UNSYNCED: Mutant = Mutant("bundle_unsynced");
/// The snapshots in a bundle count as durable before its name is.
pub(crate) const BUNDLE_NAME_UNSYNCED: Mutant = Mutant("bundle_name_unsynced");
/// A snapshot that is aborted while its file is closed closes it again, and with that another file.
pub(crate) const CLOSED_TWICE: Mutant = Mutant("closed_twice");
/// A reception that its sender has dropped stays for minutes, although the replica has caught up.
pub const RECEPTION_LINGERS: Mutant = Mutant("reception_lingers");
/// The group is not notified of entries that the log has lost.
pub const LOSS_UNNOTICED: Mutant = Mutant("loss_unnoticed");
/// A removed member that discards its log also forgets its term and vote.
pub const RETIRED_FORGETS_VOTE: Mutant = Mutant("retired_forgets_vote");
/// A removed member that discards its log then votes for any candidate (tikv#1262).
pub const RETIRED_FORGETS_LOG: Mutant = Mutant("retired_forgets_log");
/// A replica that a configuration has retired still sends and receives messages (tikv#10352).
pub const BURIED_SPEAKS: Mutant = Mutant("buried_speaks");
/// An uncommitted removal destroys a replica.
pub const BURIED_UNCOMMITTED: Mutant = Mutant("buried_uncommitted");
/// A tombstone forgets which replica numbers are retired, so one is reused (cockroach#64966).
pub const TOMBSTONE_FORGOTTEN: Mutant = Mutant("tombstone_forgotten");
/// A rebuilt state keeps the configuration of the discarded one, which may be newer than the state.
pub const MEMBERS_OF_LATER: Mutant = Mutant("members_of_later");
/// A joint change is answered on entering the joint configuration instead of on leaving it.
pub const JOINT_ANSWERED_EARLY: Mutant = Mutant("joint_answered_early");
/// A batch overtakes one that is already waiting in a mesh lane.
pub const LANE_REORDERED: Mutant = Mutant("lane_reordered");
/// An answer from the mesh goes to the port's current owner, even if the port was reused.
pub const PORT_LIFE_IGNORED: Mutant = Mutant("port_life_ignored");
/// A refusal from the mesh does not release the request's share of the lane's budget.
pub const REFUSAL_KEEPS_ROOM: Mutant = Mutant("refusal_keeps_room");
/// One group can fill the core's log at the expense of the others.
pub const GROUPS_UNBOUNDED: Mutant = Mutant("groups_unbounded");
/// A core whose log is full keeps its leaders.
pub const FULL_LEADS: Mutant = Mutant("full_leads");
/// A node is given leaders while it catches up.
pub const LEADS_BEHIND: Mutant = Mutant("leads_behind");
/// Log pressure discards entries that a member needs after its snapshot, and does not speed up the transfer.
pub const TRANSFER_OUTRUN: Mutant = Mutant("transfer_outrun");
/// Groups that cannot commit are limited individually but not in total.
pub const SHARES_ADD_UP: Mutant = Mutant("shares_add_up");
/// Any append to a damaged stream may use the room reserved for its repair.
pub const APPENDS_TAKE_REPAIR_ROOM: Mutant = Mutant("appends_take_repair_room");
/// Snapshot triggers count the log's reserves as space for entries. The other half of this bug is in the log.
pub const PRESSURE_SILENT: Mutant = Mutant("pressure_silent");
/// Snapshots leave 64 MiB of the file system free, however small the log is.
pub const RESERVE_FIXED: Mutant = Mutant("reserve_fixed");
/// No link is paced, so a core whose log is behind stops reading its peers, and with them their pulses.
pub const PULSES_UNREAD: Mutant = Mutant("pulses_unread");
/// A dynamic group leaves no tombstone, so its first replica can be created again (tikv#5852).
pub const GROUP_FORGOTTEN: Mutant = Mutant("group_forgotten");
/// A tombstone goes although some node still has a replica.
pub const FORGETS_USED_ID: Mutant = Mutant("forgets_used_id");
/// A tombstone goes before all nodes know that its group has ended.
pub const FORGETS_ALONE: Mutant = Mutant("forgets_alone");
/// Two groups that were created with the same id talk to each other (tikv#15439).
pub const ORIGIN_IGNORED: Mutant = Mutant("origin_ignored");
/// A slot is reused while writes of its previous group are in flight.
pub const SLOT_REUSED_EARLY: Mutant = Mutant("slot_reused_early");
/// A node whose disk may have lost a whole group starts it again as a new founder.
pub const LOST_GROUP_IS_NEW: Mutant = Mutant("lost_group_is_new");
/// A group accepts requests after the entry that removes it.
pub const REMOVED_SERVES: Mutant = Mutant("removed_serves");
/// A child that is heard of before the split is applied can campaign with an empty state (cockroach#21146).
pub const CHILD_STARTS_EMPTY: Mutant = Mutant("child_starts_empty");
/// A split does not wait for the child's id to be reserved.
pub const SPLIT_UNRESERVED: Mutant = Mutant("split_unreserved");
/// An empty child is offered to no other founder, so only the parent's leader can report that the split was called off.
pub const CHILD_UNSHARED: Mutant = Mutant("child_unshared");
/// A split that is called off uses up its child's id only on the voters that had bound it.
pub const CANCELLED_ID_STAYS_FREE: Mutant = Mutant("cancelled_id_stays_free");
/// A split ends before a majority holds the state of the child.
pub const SPLIT_ENDS_EARLY: Mutant = Mutant("split_ends_early");
/// A parent takes a snapshot while only its log holds the state of the child.
pub const SNAPSHOT_DURING_SPLIT: Mutant = Mutant("snapshot_during_split");
/// Recovery skips splits.
pub const SPLIT_NOT_REPLAYED: Mutant = Mutant("split_not_replayed");
/// A late split seeds a child that has moved on, or has left this node (cockroach#40470).
pub const SPLIT_OVERWRITES_CHILD: Mutant = Mutant("split_overwrites_child");
/// The entries after a split are applied in the same batch as those before it.
pub const SPLIT_IN_BATCH: Mutant = Mutant("split_in_batch");
/// A machine on disk commits its data and the engine's record separately.
pub const RECORD_APART: Mutant = Mutant("record_apart");
/// A leader's store commits entries before its log has them.
pub const STORE_BEFORE_LOG: Mutant = Mutant("store_before_log");
/// The log is cut without a sync of the store.
pub const LOG_CUT_UNSYNCED: Mutant = Mutant("log_cut_unsynced");
/// A sync of the store is taken to cover what was committed after it began.
pub const SYNC_COVERS_LATER: Mutant = Mutant("sync_covers_later");
/// A failed sync of the store is retried.
pub const STORE_SYNC_RETRIED: Mutant = Mutant("store_sync_retried");
/// A start takes what it reads from the store as durable.
pub const STORE_TRUSTED_AT_START: Mutant = Mutant("store_trusted_at_start");
/// The engine's record lacks the sessions.
pub const SESSIONS_UNRECORDED: Mutant = Mutant("sessions_unrecorded");
/// Half-loaded data is not marked in the store.
pub const LOAD_UNMARKED: Mutant = Mutant("load_unmarked");
/// A loaded or forked state counts before its record is durable.
pub const LOAD_UNSYNCED: Mutant = Mutant("load_unsynced");
/// A read that waits for a time entry lets later reads pass, which then see an older state.
pub const TIMED_READ_OVERTAKEN: Mutant = Mutant("timed_read_overtaken");
/// A half-loaded state answers reads.
pub const READ_DURING_LOAD: Mutant = Mutant("read_during_load");
/// What a failed call has staged is committed with the next.
pub const FAILED_HANDLE_KEPT: Mutant = Mutant("failed_handle_kept");
/// Reads go on with the view from before a commit.
pub const VIEW_OUTLIVES_COMMIT: Mutant = Mutant("view_outlives_commit");
/// A commit leaves the cached rows as they are.
pub const CACHE_MISSES_WRITES: Mutant = Mutant("cache_misses_writes");
/// A job counts although its state was replaced meanwhile.
pub const STALE_JOB_COUNTS: Mutant = Mutant("stale_job_counts");
/// A group's data is deleted before its tombstone is durable.
pub const WIPED_EARLY: Mutant = Mutant("wiped_early");
/// A child starts without the sessions of its parent.
pub const SPLIT_DROPS_SESSIONS: Mutant = Mutant("split_drops_sessions");
/// A parent answers reads of data that has gone to its child.
pub const MOVED_READ_SERVED: Mutant = Mutant("moved_read_served");
/// A creation is acknowledged as soon as one founder has stored it.
pub const CREATION_ANSWERED_EARLY: Mutant = Mutant("creation_answered_early");
/// A group lives on whichever core hears of it first.
pub const ANY_CORE_BINDS: Mutant = Mutant("any_core_binds");
/// A node reports an id as bound before that is durable.
pub const BINDING_TOLD_EARLY: Mutant = Mutant("binding_told_early");
/// A child's log begins at index 1, below the indexes in its sessions.
pub const CHILD_LOG_FROM_START: Mutant = Mutant("child_log_from_start");
/// A parent applies a write to data that has gone to its child.
pub const MOVED_WRITE_APPLIED: Mutant = Mutant("moved_write_applied");
/// A superseded stream is compacted at its last entry, which recovery takes as proof of commitment.
pub const DISCARD_COMMITS: Mutant = Mutant("discard_commits");
/// A bundle keeps the snapshots of a group that has left the node.
pub(crate) const BUNDLE_OUTLIVES_REPLICA: Mutant = Mutant("bundle_outlives_replica");
/// The snapshots of a group that left a node are never deleted.
pub const SNAPSHOTS_OUTLIVE_REPLICA: Mutant = Mutant("snapshots_outlive_replica");
/// Leaders report their logs for a backup's cut, and go on appending.
pub const CUT_WITHOUT_HOLD: Mutant = Mutant("cut_without_hold");
/// A cut counts although a hold ended before its release.
pub const EXPIRED_HOLD_COUNTS: Mutant = Mutant("expired_hold_counts");
/// A cut trusts the report of a leader that may have been deposed.
pub const CUT_UNCONFIRMED: Mutant = Mutant("cut_unconfirmed");
/// The first snapshot of a recovered or restored group keeps the old sessions.
pub const REFOUNDING_KEEPS_SESSIONS: Mutant = Mutant("refounding_keeps_sessions");
/// Recovery continues from the log with the newest last entry, even if it lacks what another survivor has committed.
pub const RECOVERS_FROM_NEWEST: Mutant = Mutant("recovers_from_newest");
/// Recovery leaves a parent that missed a split with the data of its child.
pub const RECOVERS_UNCUT: Mutant = Mutant("recovers_uncut");
/// Recovery fences only the survivor that it continues from.
pub const FENCES_ONE: Mutant = Mutant("fences_one");
/// A write that is bound to a term is appended in any.
pub const FENCE_IGNORED: Mutant = Mutant("fence_ignored");
/// A leader is reported as ready before it has applied the entries of earlier terms.
pub const READY_WHEN_ELECTED: Mutant = Mutant("ready_when_elected");
/// A replica's staleness counts from when its leader's confirmation arrived.
pub const AGE_FROM_CONFIRMATION: Mutant = Mutant("age_from_confirmation");
/// After loading a state, a replica takes all earlier entries for executed.
pub const FEED_GUESSES: Mutant = Mutant("feed_guesses");
/// A group that is frozen for a merge still takes writes.
pub const FROZEN_WRITES: Mutant = Mutant("frozen_writes");
/// A group that is frozen for a merge still serves reads (tikv#8034).
pub const FROZEN_READS: Mutant = Mutant("frozen_reads");
/// A frozen group thaws because the other group's merge has not been decided yet (tikv#15242).
pub const THAWS_UNDECIDED: Mutant = Mutant("thaws_undecided");
/// A merge that makes no progress is never called off.
pub const MERGE_WAITS_FOR_EVER: Mutant = Mutant("merge_waits_for_ever");
/// A group absorbs another whose index is higher than its own.
pub const MERGE_LOWERS_INDEX: Mutant = Mutant("merge_lowers_index");
/// The state of a frozen group is taken from a replica that has not applied the freeze (tikv#6460).
pub const PACKED_EARLY: Mutant = Mutant("packed_early");
/// A merge ends before the absorbed group has committed its end.
pub const MERGE_ENDS_EARLY: Mutant = Mutant("merge_ends_early");
/// A restart does not repeat the merges in the log.
pub const MERGE_NOT_REPLAYED: Mutant = Mutant("merge_not_replayed");
/// A merge leaves the sessions of the absorbed group behind.
pub const MERGE_DROPS_SESSIONS: Mutant = Mutant("merge_drops_sessions");
/// The tombstone of an absorbed group names no successor.
pub const SUCCESSOR_FORGOTTEN: Mutant = Mutant("successor_forgotten");
/// A group takes writes after the entry of its jump.
pub const JUMP_TAKES_WRITES: Mutant = Mutant("jump_takes_writes");
/// A jump carries no changes for the group's holds.
pub const JUMP_DROPS_HOLDS: Mutant = Mutant("jump_drops_holds");
/// An absorbed group is removed although a feed holds its log.
pub const MERGE_IGNORES_HOLDS: Mutant = Mutant("merge_ignores_holds");
/// A group that was merged in place is removed once the other's index has passed the merge, even by a recovery's leap.
pub const BYPASSED_RANGE_REMOVED: Mutant = Mutant("bypassed_range_removed");
/// A removed replica that a recovery has fenced retires after a restart, once a successor is heard.
pub const FENCED_REPLICA_RETIRES: Mutant = Mutant("fenced_replica_retires");
/// A group that merges in place discards the entries after its freeze, although it will have no snapshot to send.
pub const FROZEN_LOG_CUT: Mutant = Mutant("frozen_log_cut");
/// Recovery revives a group that a survivor has absorbed (tikv#12627).
pub const RECOVERS_ABSORBED: Mutant = Mutant("recovers_absorbed");
/// Nodes of two histories accept each other.
pub const HISTORIES_MEET: Mutant = Mutant("histories_meet");
/// Recovery replaces a state without setting it aside.
pub const RECOVERY_KEEPS_NOTHING: Mutant = Mutant("recovery_keeps_nothing");
/// Recovery deletes the copies that are given up while their group runs, so the leader keeps its own and refills the others.
pub const GIVES_UP_FOLLOWERS_ONLY: Mutant = Mutant("gives_up_followers_only");
/// A merged group that a recovery or its plan has seen stays on its nodes, although the absorbing group has its data.
pub const RECOVERY_KEEPS_MERGED: Mutant = Mutant("recovery_keeps_merged");
/// Recovery judges only by lineage, and not by the keys that the survivors hold.
pub const RECOVERY_IGNORES_KEYS: Mutant = Mutant("recovery_ignores_keys");
/// A backup does not check that its groups cover all keys.
pub const BACKUP_IGNORES_KEYS: Mutant = Mutant("backup_ignores_keys");
/// A backup has an absorbed group beside the one that has its state.
pub const BACKS_UP_ABSORBED: Mutant = Mutant("backs_up_absorbed");
/// A leader appends proposals behind its own removal.
pub const RESIGNING_APPENDS: Mutant = Mutant("resigning_appends");
/// The child of a cancelled split stays until some replica of the parent applies the cancellation.
pub const CANCELS_ONLY_AT_APPLY: Mutant = Mutant("cancels_only_at_apply");
/// Snapshots get one short slice per turn, however long the turn was.
pub const ONE_SLICE_PER_TURN: Mutant = Mutant("one_slice_per_turn");
/// Writes fill the log at full speed while it waits for snapshots.
pub const WRITES_UNTHROTTLED: Mutant = Mutant("writes_unthrottled");
/// The default triggers ignore the size of a group's state.
pub const SNAPSHOT_COST_IGNORED: Mutant = Mutant("snapshot_cost_ignored");
/// A large group takes a snapshot to free a few old entries.
pub const COLD_GROUPS_REWRITTEN: Mutant = Mutant("cold_groups_rewritten");
/// When the log wants space, a leader discards the recent entries that a member still lacks.
pub const LAGGARDS_CUT_OFF: Mutant = Mutant("laggards_cut_off");
/// A removed replica goes although some of its keys have no living owner.
pub const RETIRES_UNPROVEN: Mutant = Mutant("retires_unproven");
/// The removal of a group counts for the keys that a stale replica has from before a split.
pub const REMOVAL_PROVES_ALL: Mutant = Mutant("removal_proves_all");
/// A state whose keys cannot be read goes as if it had none.
pub const UNREAD_IS_KEYLESS: Mutant = Mutant("unread_is_keyless");
/// An empty child retires before its parent in memory has applied the split.
pub const CHILD_LEAVES_UNSEEDED: Mutant = Mutant("child_leaves_unseeded");
/// A start drops the seed of a split that has ended, although the child has no snapshot on this node.
pub const START_DROPS_SEED: Mutant = Mutant("start_drops_seed");
/// A parent's snapshot does not wait for a seed that may be the last copy of its child.
pub const SNAPSHOT_DROPS_SEED: Mutant = Mutant("snapshot_drops_seed");
/// A snapshot replaces a stale state whose other keys have no living owner.
pub const SNAPSHOT_DROPS_UNPROVEN: Mutant = Mutant("snapshot_drops_unproven");
/// A recovery lets a removed replica go without setting its last copy of some keys aside.
pub const RECOVERY_DISMISSES_UNPROVEN: Mutant = Mutant("recovery_dismisses_unproven");
/// A parent that replays its split trusts the child's log, and deletes the rows that the child lacks.
pub const SPLIT_REPLAY_DROPS_CHILD: Mutant = Mutant("split_replay_drops_child");
/// A start trusts a tombstone, and deletes rows that the store has yet to hand over.
pub const MERGE_REPLAY_LACKS_ROWS: Mutant = Mutant("merge_replay_lacks_rows");
/// A group replays its merge before the other one has replayed its last writes.
pub const MERGE_REPLAYED_EARLY: Mutant = Mutant("merge_replayed_early");
/// A replica starts on its new core before the old one's mark is durable.
pub const CORE_MOVE_STARTS_EARLY: Mutant = Mutant("core_move_starts_early");
/// The old core gives a replica up before its copy is durable.
pub const CORE_MOVE_UNSYNCED: Mutant = Mutant("core_move_unsynced");
/// A replica takes requests while it is copied, and moves without them.
pub const CORE_MOVE_UNCHECKED: Mutant = Mutant("core_move_unchecked");
/// A log is compacted while a move between cores reads it.
pub const CORE_MOVE_LOG_CUT: Mutant = Mutant("core_move_log_cut");
/// A leader steps down when its followers begin to change cores at the same time.
pub const CORE_MOVES_DEPOSE_LEADER: Mutant = Mutant("core_moves_depose_leader");
/// A start takes the copy of a move that was never decided.
pub const UNCONFIRMED_COPY_RUNS: Mutant = Mutant("unconfirmed_copy_runs");
/// A start ignores the marks of moves, so that a replica's old records count again.
pub const OLD_CORE_RETURNS: Mutant = Mutant("old_core_returns");
/// A core binds a group anew although its replica has moved to another.
pub const OLD_CORE_BINDS: Mutant = Mutant("old_core_binds");
/// A parent on disk drops the rows of a new child that is still empty on another core.
pub const SPLIT_DROPS_DISTANT_CHILD: Mutant = Mutant("split_drops_distant_child");
/// A replica votes at once on its new core, in spite of the old one's lease promise.
pub const CORE_MOVE_BREAKS_PROMISE: Mutant = Mutant("core_move_breaks_promise");
/// The store's records for a replica's new core are not synced.
pub const CORE_MOVE_RECORDS_UNSYNCED: Mutant = Mutant("core_move_records_unsynced");
/// A sole voter moves while a program holds its lease.
pub const CORE_MOVE_BREAKS_PLEDGE: Mutant = Mutant("core_move_breaks_pledge");
/// A replica moves between cores during a split or a merge.
pub const CORE_MOVE_DURING_SPLIT: Mutant = Mutant("core_move_during_split");
/// Replicas move between cores while a backup or a recovery questions those.
pub const CORE_MOVE_DURING_BACKUP: Mutant = Mutant("core_move_during_backup");
/// A copy that has missed a split takes the parent's snapshot before it has the child.
pub const COPY_DROPS_CHILD: Mutant = Mutant("copy_drops_child");
/// A copy that has missed a merge retires before the absorbing group has its keys.
pub const COPY_DROPS_MERGED: Mutant = Mutant("copy_drops_merged");
