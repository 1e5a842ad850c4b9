//! Frame versions.

/// Lowest version of frames that this build speaks.
///
/// A version stands for the arrays of a frame and for every word in them: what a build could not read, or would close the connection
/// for, is a new version, and is said only to a peer that speaks it. `Hello` and `Reject` have no version and grow at their end.
/// Frames of version 1 had no snapshots in them; their arrays are others, and they are not read any more.
pub const VERSION_MIN: u16 = 2;

/// Highest version of frames that this build speaks.
///
/// Version 2 was first spoken by commit 251487c, the first release. Version 3 (first: 16e655f) adds news of replicas, messages name
/// replicas, and a pulse says whether its sender is behind and what its clock says; between first replicas its messages are those of version 2.
/// Version 4 tells programs that know level 3 of a cluster from those that do not; in it leaders tell nodes without a replica that they lead.
pub const VERSION_MAX: u16 = 4;

/// From this version on frames have news of replicas.
pub(crate) const VERSION_WITH_NEWS: u16 = 3;

/// From this version on leaders make themselves known to nodes without a replica.
pub(crate) const VERSION_WITH_LEADERS: u16 = 4;
