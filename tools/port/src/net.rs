//! The sockets of clients: listening, options, TLS, and the places beyond the limit on connections.

pub mod listen;
pub mod socket;
pub mod spare;
pub mod tls;
