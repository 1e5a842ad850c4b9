//! The procedures that take, send, receive and install snapshots. They are methods of `Core`.
//!
//! | file | |
//! |---|---|
//! | `lifecycle` | the entry points: opening, each turn, events of the store, resetting a group |
//! | `triggers` | which group needs a snapshot, and when |
//! | `disk_space` | keeping room for the snapshots that free the disk |
//! | `shrinkage` | snapshots of groups that have shrunk, so that a restart fits in memory |
//! | `slices` | dividing the work on a file into slices |
//! | `writing` | from the frozen state to the durable file; log compaction |
//! | `install` | replacing a group's log and state with a received file |
//! | `load_room` | the same on a node that is short of room |
//! | `seed` | the first snapshot of a split's child |
//! | `transfer` | the transfer protocol, and what both ends share |
//! | `send`, `send_queue` | the leader's end, and the members that wait for their turn |
//! | `retention` | keeping the log that a receiver needs after its snapshot |
//! | `repair_and_refusal` | members that request a snapshot, or refuse one |
//! | `relay` | a follower sends on behalf of a busy leader |
//! | `receive` | the receiver's end |
//! | `store_sync`, `export`, `restore` | for a machine on disk: syncs in place of snapshots; from the store to a file, and back |

mod disk_space;
mod export;
pub(crate) mod install;
mod lifecycle;
mod load_room;
mod receive;
mod relay;
mod repair_and_refusal;
mod restore;
mod retention;
mod seed;
mod send;
mod send_queue;
mod shrinkage;
mod slices;
mod store_sync;
mod transfer;
mod triggers;
mod writing;
