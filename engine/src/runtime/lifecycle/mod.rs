//! Starts, runs and stops a node's threads.
//!
//! | module | job |
//! |---|---|
//! | `engine`, `group_admin` | the program's handle to the node, and its operations on whole groups |
//! | `start_options`, `checks`, `auto_cores` | what a node starts with, and what it checks first |
//! | `directory` | creating and checking a data directory without starting |
//! | `pinning`, `locked_memory` | how many cores fit, and which CPUs they run on; their shares of the locked memory |
//! | `without_glommio` | refusing a start whose services need glommio, where there is no io_uring |
//! | `thread` | one core's thread: it opens the log, spawns the tasks and dispatches the inbox |
//! | `tuner` | changing settings while the node runs |
//! | `disks`, `file_watch` | opening a core's disks; checking their files while the node runs |
//! | `watchdog` | waking glommio executors that parked with work to do |

mod auto_cores;
pub(super) mod checks;
pub(super) mod directory;
mod disks;
pub(super) mod engine;
mod file_watch;
pub(super) mod group_admin;
mod locked_memory;
pub(super) mod pinning;
pub(super) mod start_options;
pub(super) mod thread;
pub(super) mod tuner;
pub(super) mod watchdog;
mod without_glommio;
