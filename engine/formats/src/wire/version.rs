//! Frame versions.

/// The lowest frame version that this build speaks.
///
/// A version defines a frame's arrays and every field in them. Anything that an older build could not read,
/// or would disconnect over, needs a new version and is sent only to peers that speak it. `Hello` and
/// `Reject` are unversioned and grow only at the end. Version 1 had different arrays, without snapshots, and
/// is not supported.
pub const VERSION_MIN: u16 = 2;

/// The highest frame version that this build speaks.
///
/// - Version 2 is that of the first release (commit 251487c).
/// - Version 3 (commit 1a3a87b) adds replica updates and replica addressing, and adds the sender's clock and
///   "behind" flag to pulses. Messages between first replicas are the same as in version 2.
/// - Version 4 identifies builds that support feature level 3. Leaders also announce themselves to nodes
///   without a replica.
/// - Version 5 (commit 8cc5c81) identifies builds that support feature level 4, and adds messages about dynamic groups.
/// - Version 6 identifies builds that support feature level 5 and take forwarded requests. Unused links go quiet.
/// - Version 7 (commit bd2c471) identifies builds that support feature level 6. Pulses report a shortage of memory or disk, come
///   with the state of the sender's clock and a grant of bytes, and may waive lease promises. Cores are linked only where they need to be.
/// - Version 8 identifies builds that support feature level 7, and adds short records and messages that compare replicas.
/// - Version 9 identifies builds that support feature level 8.
pub const VERSION_MAX: u16 = 9;

/// The first version with replica updates.
#[doc(hidden)]
pub const VERSION_WITH_NEWS: u16 = 3;

/// The first version in which leaders announce themselves to nodes without a replica.
#[doc(hidden)]
pub const VERSION_WITH_LEADERS: u16 = 4;
/// The first version with messages about dynamic groups.
#[doc(hidden)]
pub const VERSION_WITH_GROUPS: u16 = 5;
/// The first version in which unused links go quiet.
#[doc(hidden)]
pub const VERSION_WITH_QUIET: u16 = 6;
/// The first version in which a core is not linked to every core of a peer.
#[doc(hidden)]
pub const VERSION_WITH_DEMAND: u16 = 7;
/// The first version in which pulses report a shortage.
pub(crate) const VERSION_WITH_SHORTAGE: u16 = 7;
/// The first version in which a pulse comes with the state of the sender's clock.
#[doc(hidden)]
pub const VERSION_WITH_CLOCK_STATE: u16 = 7;
/// The first version in which a pulse may waive lease promises.
#[doc(hidden)]
pub const VERSION_WITH_WAIVER: u16 = 7;
/// The first version in which a pulse grants bytes.
#[doc(hidden)]
pub const VERSION_WITH_CREDIT: u16 = 7;
/// The first version in which pulses report their sender's timing and delays.
pub(crate) const VERSION_WITH_VITALS: u16 = 7;
/// The first version with short records.
pub(crate) const VERSION_WITH_SHORT: u16 = 8;
