//! The Redis wire protocol, RESP2 and RESP3: parsing requests and encoding replies.

pub(super) mod number;
pub(super) mod reply;
pub(super) mod request;
pub(super) mod shape;
