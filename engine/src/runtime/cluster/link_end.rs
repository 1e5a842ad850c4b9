//! Why a link ended.

use std::io;
use std::time::Duration;

use crate::runtime::identity::node_identity::LearnError;
use crate::runtime::net::read_buffer::InvalidMessage;

/// Why a link ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkEnd {
    #[error("the peer closed the connection")]
    Closed,
    #[error("the two cores share no group")]
    Unused,
    #[error("the peer reads too slowly: too many messages about groups were waiting for it")]
    Overrun,
    #[error("the connection is unencrypted, and TLS is now required")]
    TlsRequired,
    #[error("one of the two nodes has had a part in a recovery, or was left out of one")]
    OtherHistory,
    #[error("the peer runs another program than the cluster")]
    OtherProgram,
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("nothing received for {} ms", silence.as_millis())]
    Silent { silence: Duration },
    #[error("the peer sent invalid data: {0}")]
    InvalidMessage(#[from] InvalidMessage),
    #[error("{0}")]
    NotLearned(#[from] LearnError),
}
