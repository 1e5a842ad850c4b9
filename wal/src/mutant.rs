//! Deliberate bugs. `.ci/mutants` checks that each is caught by its test in `.ci/mutants.txt`.
//!
//! They exist only in a debug build with the feature `mutants`, where `LOGDRIVE_MUTANT` enables one by name. In any
//! other build, each is the constant `false`.

pub(crate) struct Mutant(&'static str);

impl Mutant {
    /// Whether this bug is enabled.
    #[inline(always)]
    pub(crate) fn on(&self) -> bool {
        cfg!(all(feature = "mutants", debug_assertions)) && chosen() == self.0
    }
}

fn chosen() -> &'static str {
    static CHOSEN: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("LOGDRIVE_MUTANT").unwrap_or_default())
}

/// A failed write or sync is retried, and the retry's result is trusted (cockroach#37102).
pub(crate) const FAILED_WRITE_REPEATED: Mutant = Mutant("failed_write_repeated");
/// Writes to a new segment are acknowledged while writes to the old one are in flight (raft-engine#219).
pub(crate) const OLD_SEGMENT_UNSYNCED: Mutant = Mutant("old_segment_unsynced");
/// A segment is used before its name in the directory is durable (etcd#6368).
pub(crate) const DIRECTORY_UNSYNCED: Mutant = Mutant("directory_unsynced");
/// An allocated segment gets its name before its length and extents are durable.
pub(crate) const ALLOCATION_UNSYNCED: Mutant = Mutant("allocation_unsynced");
/// A damaged batch counts as the end of the log, even if it is attested as durable (FAST'18).
pub(crate) const CUT_ACKNOWLEDGED: Mutant = Mutant("cut_acknowledged");
/// Batches are not checked against their predecessors. That matters only in a resumed segment, so its stale
/// tail is not erased either.
pub(crate) const UNCHAINED: Mutant = Mutant("unchained");
/// What recovery read is not flushed before it is used.
pub(crate) const RECOVERY_UNFLUSHED: Mutant = Mutant("recovery_unflushed");
/// The file of an empty last segment is used again before the next one's header is durable: a tail that was
/// cut comes back.
pub(crate) const EMPTY_SEGMENT_RECYCLED: Mutant = Mutant("empty_segment_recycled");
/// A rewrite's copies take effect one by one instead of atomically with the end record (raft-engine#288).
pub(crate) const REWRITE_NOT_ATOMIC: Mutant = Mutant("rewrite_not_atomic");
/// A segment with a stream's only compaction record is freed, so compacted entries come back.
pub(crate) const TOMBSTONES_LOST: Mutant = Mutant("tombstones_lost");
/// A trim record is written before the copies that it relies on are durable.
pub(crate) const TRIM_UNSETTLED: Mutant = Mutant("trim_unsettled");
/// A partial segment left in the budget counts as room, so a full log does not notice that it is full.
pub(crate) const PART_IS_ROOM: Mutant = Mutant("part_is_room");
/// Owners are asked for old entries only when a whole segment is dead. The engine has the other half of this
/// bug.
pub(crate) const PRESSURE_SILENT: Mutant = Mutant("pressure_silent");
/// A stream that is too large to be rewritten as a whole is never moved.
pub(crate) const LARGE_UNMOVED: Mutant = Mutant("large_unmoved");
/// A verdict record is never moved, and pins its segment.
pub(crate) const VERDICT_PINS: Mutant = Mutant("verdict_pins");
/// Both records of a state may share a batch, so one damaged block can destroy both.
pub(crate) const STATE_COPIES_TOGETHER: Mutant = Mutant("state_copies_together");
/// A damaged state copy goes unreported, even if it was the last record of the state.
pub(crate) const LOST_COPY_UNREPORTED: Mutant = Mutant("lost_copy_unreported");
/// An unknown link is compared like a checksum, so a batch that becomes readable again breaks the chain.
pub(crate) const UNKNOWN_LINK_REJECTED: Mutant = Mutant("unknown_link_rejected");
/// Recovery rereads the unattested tail and writes it back without checking it.
pub(crate) const WRITE_BACK_UNCHECKED: Mutant = Mutant("write_back_unchecked");
/// Marks alternate between the slots even after a torn write, and overwrite the last intact mark.
pub(crate) const LAST_MARK_OVERWRITTEN: Mutant = Mutant("last_mark_overwritten");
/// A short write counts as a complete repair of a header or seal.
pub(crate) const SHORT_REPAIR_ACCEPTED: Mutant = Mutant("short_repair_accepted");
/// A torn mark next to the mark of a clean close counts as damage, even if the log was reopened since.
pub(crate) const TORN_MARK_IS_DAMAGE: Mutant = Mutant("torn_mark_is_damage");
/// Recovery leaves a torn seal in place, and the scrubber reports it as damage.
pub(crate) const TORN_SEAL_IS_DAMAGE: Mutant = Mutant("torn_seal_is_damage");
/// A log that ends in a seal passes as whole, although the next segment is gone.
pub(crate) const SEAL_IGNORED: Mutant = Mutant("seal_ignored");
