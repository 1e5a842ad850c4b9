//! Starts, runs and stops a node's threads.
//!
//! | module | job |
//! |---|---|
//! | `engine`, `group_admin` | the program's handle to the node, and its operations on whole groups |
//! | `thread` | one core's thread: it opens the log, spawns the tasks and dispatches the inbox |
//! | `watchdog` | waking executors that parked with work to do |

pub(super) mod engine;
pub(super) mod group_admin;
pub(super) mod thread;
pub(super) mod watchdog;
