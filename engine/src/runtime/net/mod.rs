//! The links to peers, over the connections of `logdrive-net`. Nothing here knows the cluster.
//!
//! | module | job |
//! |---|---|
//! | `links` | connections after their handshake, and the sending of frames |
//! | `read_buffer` | splitting received bytes into messages |
//! | `send_buffer` | unsent output, and vectored writes |
//! | `retransmit` | TCP's retransmission timeout |
//! | `unidentified`, `throttle` | limits on callers that have not said who they are |

pub(super) mod links;
pub(super) mod read_buffer;
pub(super) mod retransmit;
mod send_buffer;
pub(super) mod throttle;
pub(super) mod unidentified;

pub(super) use logdrive_net::{connection, resolve, tls};
