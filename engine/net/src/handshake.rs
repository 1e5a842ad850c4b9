//! How the start of a connection fails.

use std::io;
use std::time::Duration;

use crate::executor::sleep;
use crate::wire::handshake::{HandshakeError, Reject};

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeFailed {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    InvalidMessage(#[from] HandshakeError),
    #[error("unexpected message")]
    Unexpected,
    /// This node cannot take in what the peer has said.
    #[error("{0}")]
    Local(Box<dyn std::error::Error + Send + Sync>),
    #[error("the peer has not joined the cluster yet, or cannot take this node in")]
    NotYet,
    #[error("the handshake timed out")]
    TimedOut,
    #[error("refused by this node: {0}")]
    Refused(Reject),
    #[error("refused by the peer: {0}")]
    RefusedByPeer(Reject),
}

pub async fn within<T>(
    time: Duration,
    work: impl Future<Output = Result<T, HandshakeFailed>>,
) -> Result<T, HandshakeFailed> {
    let too_long = async {
        sleep(time).await;
        Err(HandshakeFailed::TimedOut)
    };
    futures_lite::future::or(work, too_long).await
}
