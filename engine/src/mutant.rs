//! Bugs that others have shipped, at the level of a core: with any of them the tests must fail, which `.ci/mutants` shows. A test build has
//! the one that `LOGDRIVE_MUTANT` names. A release build has none: there each of them is the constant `false`.

use std::sync::OnceLock;

pub(crate) struct Mutant(&'static str);

impl Mutant {
    /// Whether the code is to behave as if it had this bug.
    #[inline(always)]
    pub(crate) fn on(&self) -> bool {
        cfg!(debug_assertions) && chosen() == self.0
    }
}

fn chosen() -> &'static str {
    static CHOSEN: OnceLock<String> = OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("LOGDRIVE_MUTANT").unwrap_or_default())
}

/// A write counts as durable as soon as it was handed to the log: the leader counts its own copy, a single voter answers
/// (etcd#14370).
pub(crate) const DURABLE_WHEN_WRITTEN: Mutant = Mutant("durable_when_written");
/// What vouches for a write leaves before the write is durable: append replies, votes (tikv#994).
pub(crate) const VOUCHES_EARLY: Mutant = Mutant("vouches_early");
/// A lease is judged by the clock as it was when the read was taken, which may have been before a pause.
pub(crate) const LEASE_BY_OLD_CLOCK: Mutant = Mutant("lease_by_old_clock");
/// After a start a member waits by the present settings before it votes, whatever it promised under those before.
pub(crate) const PROMISE_BY_SETTINGS: Mutant = Mutant("promise_by_settings");
/// A node that came back with less than it had is judged by what its log has now, after all that it has written since.
pub(crate) const END_OF_TODAY: Mutant = Mutant("end_of_today");
/// What is committed is applied although the own log does not hold it durably.
pub(crate) const APPLIES_UNDURABLE: Mutant = Mutant("applies_undurable");
/// What the log says it lost is not told to the group.
pub(crate) const LOSS_UNNOTICED: Mutant = Mutant("loss_unnoticed");
/// A removed member that gives its log up forgets its term and vote as well.
pub(crate) const RETIRED_FORGETS_VOTE: Mutant = Mutant("retired_forgets_vote");
/// A removed member that gives its log up votes for anybody from then on (tikv#1262).
pub(crate) const RETIRED_FORGETS_LOG: Mutant = Mutant("retired_forgets_log");
/// A replica that a configuration has buried is heard, and hears, as before (tikv#10352).
pub(crate) const BURIED_SPEAKS: Mutant = Mutant("buried_speaks");
/// A removal that is not committed ends a replica.
pub(crate) const BURIED_UNCOMMITTED: Mutant = Mutant("buried_uncommitted");
/// A tombstone does not keep which numbers are over: one is used twice (cockroach#64966).
pub(crate) const TOMBSTONE_FORGOTTEN: Mutant = Mutant("tombstone_forgotten");
/// A state that is made anew keeps the configuration of the one that was given up, which may be of its future.
pub(crate) const MEMBERS_OF_LATER: Mutant = Mutant("members_of_later");
/// A joint change is answered when it was entered, not when it was left.
pub(crate) const JOINT_ANSWERED_EARLY: Mutant = Mutant("joint_answered_early");
/// A batch that meets another one in a lane of the mesh goes before it.
pub(crate) const LANE_REORDERED: Mutant = Mutant("lane_reordered");
/// An answer that came over the mesh goes to whoever has the port now.
pub(crate) const PORT_LIFE_IGNORED: Mutant = Mutant("port_life_ignored");
/// A refusal that came over the mesh does not give back what the request took of the lane's bound.
pub(crate) const REFUSAL_KEEPS_ROOM: Mutant = Mutant("refusal_keeps_room");
/// One group may fill the log of a core, whatever becomes of the others.
pub(crate) const GROUPS_UNBOUNDED: Mutant = Mutant("groups_unbounded");
/// A core whose log is full keeps its leaders.
pub(crate) const FULL_LEADS: Mutant = Mutant("full_leads");
/// A node is given leaders while it catches up.
pub(crate) const LEADS_BEHIND: Mutant = Mutant("leads_behind");
/// A log that asks for old entries gets those that a member continues with after its snapshot, and snapshots are sent no faster for it.
pub(crate) const TRANSFER_OUTRUN: Mutant = Mutant("transfer_outrun");
/// A group that cannot commit is bounded by itself alone, not with others.
pub(crate) const SHARES_ADD_UP: Mutant = Mutant("shares_add_up");
/// Snapshots are taken as if the log's reserves were room for entries. The log has the other half of this bug.
pub(crate) const PRESSURE_SILENT: Mutant = Mutant("pressure_silent");
/// Snapshots leave 64 MiB of the file system free, however small the log is.
pub(crate) const RESERVE_FIXED: Mutant = Mutant("reserve_fixed");
