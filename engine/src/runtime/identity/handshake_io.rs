//! Sending and receiving handshake messages.

use std::io;

pub(crate) use logdrive_net::handshake::{HandshakeFailed, within};

use super::node_identity::{LearnError, NotSaved};
use crate::runtime::net::connection::Connection;
use crate::wire::gossip::{Greeting, Introduction};
use crate::wire::handshake::{
    HANDSHAKE_HEADER_LEN, HELLO_BYTES_MAX, Handshake, HandshakeError, Reject, handshake_len,
};

pub(super) fn decode_greeting(bytes: &[u8]) -> Result<Greeting, HandshakeFailed> {
    match Handshake::decode(bytes)? {
        Handshake::Hello(hello) => Ok(Greeting { hello, introduction: Introduction::after_hello(bytes) }),
        Handshake::Reject(reject) => Err(HandshakeFailed::RefusedByPeer(reject)),
        Handshake::Groups(_) => Err(HandshakeFailed::Unexpected),
    }
}

impl From<NotSaved> for HandshakeFailed {
    fn from(error: NotSaved) -> HandshakeFailed {
        HandshakeFailed::Local(error.into())
    }
}

impl From<LearnError> for HandshakeFailed {
    fn from(error: LearnError) -> HandshakeFailed {
        HandshakeFailed::Local(error.into())
    }
}

/// Reads the peer's greeting.
pub(crate) async fn receive_greeting(connection: &Connection) -> Result<Greeting, HandshakeFailed> {
    decode_greeting(&read_message(connection, HELLO_BYTES_MAX).await?)
}

/// Sends a refusal and returns the matching error.
pub(crate) async fn refuse(connection: &Connection, reject: Reject) -> HandshakeFailed {
    // If sending fails, the peer still sees the connection close.
    let _ = send(connection, &Handshake::Reject(reject)).await;
    HandshakeFailed::Refused(reject)
}

pub(crate) async fn send(connection: &Connection, message: &Handshake) -> io::Result<()> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    connection.write_all(bytes).await
}

/// The next message; a refusal is an error.
pub(crate) async fn receive(connection: &Connection) -> Result<Handshake, HandshakeFailed> {
    match Handshake::decode(&read_message(connection, usize::MAX).await?)? {
        Handshake::Reject(reject) => Err(HandshakeFailed::RefusedByPeer(reject)),
        message => Ok(message),
    }
}

async fn read_message(connection: &Connection, bytes_max: usize) -> Result<Vec<u8>, HandshakeFailed> {
    read_body(connection, read_header(connection).await?, bytes_max).await
}

pub(crate) async fn read_header(connection: &Connection) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; HANDSHAKE_HEADER_LEN];
    connection.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Completes the message whose header is in `bytes`.
pub(crate) async fn read_body(
    connection: &Connection,
    mut bytes: Vec<u8>,
    bytes_max: usize,
) -> Result<Vec<u8>, HandshakeFailed> {
    let len = handshake_len(&bytes)?;
    if len > bytes_max {
        return Err(HandshakeError::TooLong { len: len as u64, limit: bytes_max as u64 }.into());
    }
    bytes.resize(len, 0);
    connection.read_exact(&mut bytes[HANDSHAKE_HEADER_LEN..]).await?;
    Ok(bytes)
}
