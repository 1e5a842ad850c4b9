//! Keeps a core linked to the other nodes, and spreads and changes the node list and the feature level.
//!
//! | module | job |
//! |---|---|
//! | `accept`, `dial` | the two ends of a new connection |
//! | `handshake` | the steps that they share: greeting and admitting a peer |
//! | `history` | keeping the two sides of a recovery apart |
//! | `link_task`, `link_end` | a link from its handshake to its end |
//! | `demand` | which links are open |
//! | `gossip` | spreading the level and the node list |
//! | `program` | agreeing on the program and its version |
//! | `node_admin`, `upgrade` | adding and removing nodes, and raising the level |

pub(super) mod accept;
pub(super) mod demand;
pub(super) mod dial;
pub(super) mod gossip;
pub(super) mod handshake;
pub(super) mod history;
pub(super) mod link_end;
pub(super) mod link_task;
pub(super) mod node_admin;
pub(super) mod program;
pub(super) mod upgrade;
