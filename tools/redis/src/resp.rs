//! The Redis wire protocol, RESP2 and RESP3: numbers and replies. `logdrive_port::resp` parses the requests.

pub(super) mod number;
pub(super) mod reply;
pub(super) mod shape;
