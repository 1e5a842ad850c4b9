//! Deliberate core-level bugs, modelled on ones that other systems have shipped. `.ci/mutants` checks that
//! the tests catch each of them. A test build enables the one named by `LOGDRIVE_MUTANT`. In a release build,
//! all of them are the constant `false`.

use std::sync::OnceLock;

pub(crate) struct Mutant(&'static str);

impl Mutant {
    /// Whether this bug is enabled.
    #[inline(always)]
    pub(crate) fn on(&self) -> bool {
        cfg!(debug_assertions) && chosen() == self.0
    }
}

fn chosen() -> &'static str {
    static CHOSEN: OnceLock<String> = OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("LOGDRIVE_MUTANT").unwrap_or_default())
}

/// A write counts as durable as soon as it is submitted, so the leader counts its own copy and a single voter
/// answers too early (etcd#14370).
pub(crate) const DURABLE_WHEN_WRITTEN: Mutant = Mutant("durable_when_written");
/// Append replies and votes are sent before their write is durable (tikv#994).
pub(crate) const VOUCHES_EARLY: Mutant = Mutant("vouches_early");
/// A lease is checked against the time when the read arrived, which may precede a pause.
pub(crate) const LEASE_BY_OLD_CLOCK: Mutant = Mutant("lease_by_old_clock");
/// After a restart, a member delays its vote according to the current settings instead of its earlier
/// promise.
pub(crate) const PROMISE_BY_SETTINGS: Mutant = Mutant("promise_by_settings");
/// A node that lost data is judged by its current log end, which includes everything it has written since.
pub(crate) const END_OF_TODAY: Mutant = Mutant("end_of_today");
/// Committed entries are applied before they are durable in the local log.
pub(crate) const APPLIES_UNDURABLE: Mutant = Mutant("applies_undurable");
/// The group is not notified of entries that the log has lost.
pub(crate) const LOSS_UNNOTICED: Mutant = Mutant("loss_unnoticed");
/// A removed member that discards its log also forgets its term and vote.
pub(crate) const RETIRED_FORGETS_VOTE: Mutant = Mutant("retired_forgets_vote");
/// A removed member that discards its log then votes for any candidate (tikv#1262).
pub(crate) const RETIRED_FORGETS_LOG: Mutant = Mutant("retired_forgets_log");
/// A replica that a configuration has retired still sends and receives messages (tikv#10352).
pub(crate) const BURIED_SPEAKS: Mutant = Mutant("buried_speaks");
/// An uncommitted removal destroys a replica.
pub(crate) const BURIED_UNCOMMITTED: Mutant = Mutant("buried_uncommitted");
/// A tombstone forgets which replica numbers are retired, so one is reused (cockroach#64966).
pub(crate) const TOMBSTONE_FORGOTTEN: Mutant = Mutant("tombstone_forgotten");
/// A rebuilt state keeps the configuration of the discarded one, which may be newer than the state.
pub(crate) const MEMBERS_OF_LATER: Mutant = Mutant("members_of_later");
/// A joint change is answered on entering the joint configuration instead of on leaving it.
pub(crate) const JOINT_ANSWERED_EARLY: Mutant = Mutant("joint_answered_early");
/// A batch overtakes one that is already waiting in a mesh lane.
pub(crate) const LANE_REORDERED: Mutant = Mutant("lane_reordered");
/// An answer from the mesh goes to the port's current owner, even if the port was reused.
pub(crate) const PORT_LIFE_IGNORED: Mutant = Mutant("port_life_ignored");
/// A refusal from the mesh does not release the request's share of the lane's budget.
pub(crate) const REFUSAL_KEEPS_ROOM: Mutant = Mutant("refusal_keeps_room");
/// One group can fill the core's log at the expense of the others.
pub(crate) const GROUPS_UNBOUNDED: Mutant = Mutant("groups_unbounded");
/// A core whose log is full keeps its leaders.
pub(crate) const FULL_LEADS: Mutant = Mutant("full_leads");
/// A node is given leaders while it catches up.
pub(crate) const LEADS_BEHIND: Mutant = Mutant("leads_behind");
/// Log pressure discards entries that a member needs after its snapshot, and does not speed up the transfer.
pub(crate) const TRANSFER_OUTRUN: Mutant = Mutant("transfer_outrun");
/// Groups that cannot commit are limited individually but not in total.
pub(crate) const SHARES_ADD_UP: Mutant = Mutant("shares_add_up");
/// Any append to a damaged stream may use the room reserved for its repair.
pub(crate) const APPENDS_TAKE_REPAIR_ROOM: Mutant = Mutant("appends_take_repair_room");
/// Snapshot triggers count the log's reserves as space for entries. The other half of this bug is in the log.
pub(crate) const PRESSURE_SILENT: Mutant = Mutant("pressure_silent");
/// Snapshots leave 64 MiB of the file system free, however small the log is.
pub(crate) const RESERVE_FIXED: Mutant = Mutant("reserve_fixed");
