//! One connection to a peer: its socket, TLS and buffers. Nothing here knows the cluster.
//!
//! | module | job |
//! |---|---|
//! | `connection` | one TCP connection, plain or encrypted |
//! | `links` | connections after their handshake, and the sending of frames |
//! | `read_buffer` | splitting received bytes into messages |
//! | `send_buffer` | unsent output, and vectored writes |
//! | `tls` | the traits that `logdrive-tls` implements |
//! | `resolve` | host names |
//! | `retransmit` | TCP's retransmission timeout |
//! | `unidentified`, `throttle` | limits on callers that have not said who they are |

pub(super) mod connection;
pub(super) mod links;
pub(super) mod read_buffer;
pub(super) mod resolve;
pub(super) mod retransmit;
mod send_buffer;
pub(super) mod throttle;
pub(super) mod tls;
pub(super) mod unidentified;
