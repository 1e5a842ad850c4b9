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
pub(crate) mod bases;
pub(crate) mod cancel;
mod compaction;
pub(crate) mod disk_space;
pub(crate) mod export;
pub(crate) mod install;
pub(crate) mod lifecycle;
mod load_room;
pub(crate) mod lost_files;
mod outgoing;
pub(crate) mod overdraft;
pub(crate) mod pins;
pub(crate) mod poll;
pub(crate) mod queries;
pub(crate) mod queue;
pub(crate) mod receive;
pub(crate) mod refound;
pub(crate) mod relay;
mod repair_and_refusal;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod seed;
pub(crate) mod send;
mod send_queue;
pub(crate) mod shrinkage;
pub(crate) mod slices;
pub(crate) mod store_sync;
pub(crate) mod transfer;
pub(crate) mod triggers;
mod writing;
