//! The first feature level of each gated feature that has no public constant. `logdrive::node` explains the levels.

/// Key-value entries carry limits on the work and memory that applying them takes.
pub const LIMITED_ENTRIES: u16 = 6;
/// The cost of a limited entry counts only what its commands reach.
pub const MEASURED_ENTRIES: u16 = 7;
/// Time entries drop the marks of watched keys.
pub const AGING_MARKS: u16 = 7;
/// Key-value entries carry the limit on the size of a collection, and may be compressed.
pub const LARGE_COLLECTIONS: u16 = 7;
/// A transaction reads the length or a part of a string without copying all of it.
pub const STRING_PARTS: u16 = 8;
/// Streams, and the other key-value operations that came with them.
pub const STREAMS: u16 = 6;
/// The store keeps collections as trees.
pub const COLLECTION_TREES: u16 = 6;
/// Sessions share a pool for their replies, and may be ordered.
pub const POOLED_SESSIONS: u16 = 6;
/// Snapshots and stores keep the outcomes of entries for change feeds.
pub const SAVED_OUTCOMES: u16 = 6;
/// Consumers of change feeds hold the log.
pub const HOLDS: u16 = 6;
/// A feed saves a bookmark with its hold.
pub const BOOKMARKS: u16 = 8;
/// Small snapshots share a file.
pub const BUNDLES: u16 = 6;
/// A group's clock can be corrected.
pub const TIME_CORRECTIONS: u16 = 6;
/// A replica that is damaged or short of room asks for a snapshot, and says when it has resumed.
pub const REFILLS: u16 = 6;
/// Nodes tell each other whether they have room for writes, splits and moves.
pub const ROOM: u16 = 6;
/// A replica that a cancelled operation has left behind is discarded.
pub const DISCARDS: u16 = 6;
/// Groups merge, and name their preferred leader.
pub const MERGES: u16 = 6;
/// Nodes forward fenced and ordered writes, changes of members and bounded reads.
pub const FORWARDED_ACTIONS: u16 = 6;
/// Services send each other messages, as publish and subscribe does.
pub const MAIL: u16 = 6;
/// Redis commands wait for a key to change.
pub const BLOCKING_COMMANDS: u16 = 6;
/// The catalog has key ranges and a policy, and sends its state in pieces.
pub const KEY_RANGES: u16 = 6;
/// A node may change its number of cores.
pub const CORE_CHANGES: u16 = 6;
/// Backups, and recovery from a lost majority.
pub const RECOVERY: u16 = 6;
/// Leaders compare the replicas of their groups, and record those that differ.
pub const COMPARISONS: u16 = 7;
/// Comparisons use XXH3 instead of CRC-32C.
pub const HASHED_DIGESTS: u16 = 8;
/// The preferred leaders of configured groups are even over cores too.
pub const LEADER_SPREAD: u16 = 7;
/// A recovery begins a new history, and an operator can pause placement.
pub const HISTORIES: u16 = 7;
/// A merge lets the absorbing group's index jump.
pub const JUMPS: u16 = 7;
/// Every replica of ordered rows jumps without rewriting them, so their size does not matter.
pub const CHEAP_JUMPS: u16 = 8;
/// Replicas move between the cores of their node.
pub const CORE_MOVES: u16 = 7;
/// A merge may leave the absorbed group's data where it is.
pub const MERGES_IN_PLACE: u16 = 7;
/// Rules survive the catalog's rebuild, recovery and restore.
pub const KEPT_RULES: u16 = 8;
/// The nodes agree on their program and on its machine's version.
pub const PROGRAMS: u16 = 8;
/// Writes to ordered rows may cover a span of keys, or reach their whole range.
pub const SPANS: u16 = 8;
/// A range of ordered rows may begin at a key of more than 240 bytes.
pub const LONG_BOUNDS: u16 = 8;
/// A range of ordered rows may absorb its upper neighbour, although a recovery has left it naming an earlier one.
pub const STALE_LINKS: u16 = 8;
/// Groups have copies, and the catalog has regions and their rules.
pub const REGIONS: u16 = 7;
