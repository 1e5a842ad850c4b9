//! The requests of RESP, the Redis wire protocol. Admin commands arrive in it on every kind of node.

pub mod request;
