//! Drives one core on its executor, and delivers its answers.
//!
//! | module | job |
//! |---|---|
//! | `core_task` | the core's inputs and turns |
//! | `context`, `known_groups` | what services reach without borrowing the core |
//! | `buffer_use` | when to free the buffers of the mesh and the ports |
//! | `port`, `port_state` | requests and answers of a service on the same executor |
//! | `embedded` | answers to requests from other threads |
//! | `mail` | messages between the services of nodes |
//! | `campaign` | campaigns whose callers wait for the result |

mod buffer_use;
pub(super) mod campaign;
pub(super) mod context;
pub(super) mod core_task;
pub(super) mod embedded;
mod known_groups;
pub(super) mod mail;
pub(super) mod port;
pub(super) mod port_state;
