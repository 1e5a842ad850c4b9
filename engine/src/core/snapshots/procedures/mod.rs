//! The procedures that take, send, receive and install snapshots.
//!
//! | file | |
//! |---|---|
//! | `poll` | the work of each turn, and the events of the store |
//! | `lifecycle`, `cancel` | opening a group and noting its configurations; cancelling its work |
//! | `queries` | what other procedures may ask |
//! | `triggers`, `queue` | which group needs a snapshot, and when; the groups and requests that wait |
//! | `disk_space` | keeping room for the snapshots that free the disk |
//! | `shrinkage` | snapshots of groups that have shrunk, so that a restart fits in memory |
//! | `overdraft` | giving up snapshots that keep too much memory |
//! | `slices` | dividing the work on a file into slices |
//! | `writing`, `compaction` | from the frozen state to the durable file; cutting the log |
//! | `lost_files` | replacing snapshots whose files were deleted or damaged |
//! | `install` | replacing a group's log and state with a received file |
//! | `load_room` | the same on a node that is short of room |
//! | `seed` | the first snapshot of a split's child |
//! | `transfer` | the transfer protocol, and what both ends share |
//! | `send`, `outgoing`, `send_queue` | the leader's end, and the members that wait for their turn |
//! | `retention` | keeping the log that a receiver needs after its snapshot |
//! | `repair_and_refusal` | members that request a snapshot, or refuse one |
//! | `relay` | a follower sends on behalf of a busy leader |
//! | `receive`, `answers` | the receiver's end |
//! | `bases`, `pins` | for a backup: reading a file; keeping the log after it |
//! | `store_sync`, `export`, `restore` | for a machine on disk: syncs in place of snapshots; from the store to a file, and back |

mod answers;
pub(in crate::core) mod bases;
pub(in crate::core) mod cancel;
mod compaction;
pub(in crate::core) mod disk_space;
pub(in crate::core) mod export;
pub(in crate::core) mod install;
pub(in crate::core) mod lifecycle;
mod load_room;
pub(in crate::core) mod lost_files;
mod outgoing;
pub(in crate::core) mod overdraft;
pub(in crate::core) mod pins;
pub(in crate::core) mod poll;
pub(in crate::core) mod queries;
pub(in crate::core) mod queue;
pub(in crate::core) mod receive;
pub(in crate::core) mod refound;
pub(in crate::core) mod relay;
mod repair_and_refusal;
pub(in crate::core) mod restore;
pub(in crate::core) mod retention;
pub(in crate::core) mod seed;
pub(in crate::core) mod send;
mod send_queue;
pub(in crate::core) mod shrinkage;
pub(in crate::core) mod slices;
pub(in crate::core) mod store_sync;
pub(in crate::core) mod transfer;
pub(in crate::core) mod triggers;
mod writing;
