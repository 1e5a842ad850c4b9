//! Drives one core on its executor, and delivers its answers.
//!
//! | module | job |
//! |---|---|
//! | `core_task` | the core's inputs and turns |
//! | `port`, `port_state` | requests and answers of a service on the same executor |
//! | `embedded` | answers to requests from other threads |
//! | `campaign` | campaigns whose callers wait for the result |

pub(super) mod campaign;
pub(super) mod core_task;
pub(super) mod embedded;
pub(super) mod port;
pub(super) mod port_state;
