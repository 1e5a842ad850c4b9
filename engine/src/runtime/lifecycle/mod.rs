//! Starts, runs and stops a node's threads.
//!
//! | module | job |
//! |---|---|
//! | `engine`, `group_admin` | the program's handle to the node, and its operations on whole groups |
//! | `start_options`, `checks` | what a node starts with, and what it checks first |
//! | `directory` | creating and checking a data directory without starting |
//! | `pinning` | which CPUs the cores run on |
//! | `without_glommio` | refusing a start whose services need glommio, where there is no io_uring |
//! | `thread` | one core's thread: it opens the log, spawns the tasks and dispatches the inbox |
//! | `disks`, `file_watch` | opening a core's disks; checking their files while the node runs |
//! | `watchdog` | waking glommio executors that parked with work to do |

pub(super) mod checks;
pub(super) mod directory;
mod disks;
pub(super) mod engine;
mod file_watch;
pub(super) mod group_admin;
pub(super) mod pinning;
pub(super) mod start_options;
pub(super) mod thread;
pub(super) mod watchdog;
mod without_glommio;
