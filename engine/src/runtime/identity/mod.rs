//! Who this node is, which nodes it knows, and whom it admits. This connects [`crate::node`] to the running cores.
//!
//! | module | job |
//! |---|---|
//! | `verify`, `open` | checking and opening the data directory |
//! | `directory_writer` | the thread that locks and writes it |
//! | `node_identity` | this node's greeting, and its records of peers |
//! | `known_nodes` | the node list in memory |
//! | `program` | the programs of this node, its peers and its cluster |
//! | `locations` | the core and slot of each configured group |
//! | `marker_file` | the note of what is being applied, which outlives the process |
//! | `handshake_io` | sending and receiving handshake messages |
//! | `authenticator` | TLS on new connections, and the limit on handshakes |

pub(super) mod authenticator;
pub(super) mod directory_writer;
pub(super) mod drives;
pub(super) mod handshake_io;
pub(super) mod known_nodes;
pub(super) mod locations;
pub(super) mod marker_file;
pub(super) mod node_identity;
pub(super) mod open;
pub(super) mod program;
pub(super) mod verify;
