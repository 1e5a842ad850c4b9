//! Messages on a TCP connection that all groups share. Each is a little-endian `u32` length and a postcard body.

use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, VoteRequest,
    VoteResponse,
};
use openraft::type_config::alias::{SnapshotMetaOf, VoteOf};
use peer_common::exit_on_error;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::sync::Notify;

use crate::types::{Types, Value, lock};

const HEADER_BYTES: usize = 4;
const READ_BYTES: usize = 256 << 10;

/// Identifies a call or a stream on its connection.
pub(crate) type CallId = u64;

/// Travels as `(CallId, group, Request)`.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    Snapshot(VoteOf<Types>, SnapshotMetaOf<Types>, Bytes),
    StreamItem(AppendEntriesRequest<Types>),
    StreamEnd,
    /// A client's write, forwarded to the leader.
    Write(Value),
}

/// Travels as `(CallId, Reply)`.
#[derive(Serialize, Deserialize)]
pub(crate) enum Reply {
    Append(AppendEntriesResponse<Types>),
    Vote(VoteResponse<Types>),
    Snapshot(SnapshotResponse<Types>),
    StreamItem(StreamAppendResult<Types>),
    StreamEnd,
    Written,
}

/// The sending half. Messages that are queued together leave in one write.
#[derive(Default)]
pub(crate) struct Outbox {
    bytes: Mutex<Vec<u8>>,
    filled: Notify,
}

/// The receiving half.
pub(crate) struct Inbox {
    stream: OwnedReadHalf,
    bytes: BytesMut,
}

/// Call this on the node's runtime.
pub(crate) fn split(stream: std::net::TcpStream) -> Result<(Arc<Outbox>, Inbox)> {
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    let (input, mut output) = TcpStream::from_std(stream)?.into_split();
    let outbox = Arc::new(Outbox::default());
    let (queue, mut bytes) = (Arc::clone(&outbox), Vec::new());
    tokio::spawn(async move {
        loop {
            queue.filled.notified().await;
            // Lets the other groups add their messages.
            tokio::task::yield_now().await;
            std::mem::swap(&mut bytes, &mut lock(&queue.bytes));
            exit_on_error(output.write_all(&bytes).await.context("cannot send"));
            bytes.clear();
        }
    });
    Ok((outbox, Inbox { stream: input, bytes: BytesMut::new() }))
}

impl Outbox {
    pub(crate) fn send(&self, message: &impl Serialize) {
        let mut bytes = lock(&self.bytes);
        let start = bytes.len();
        bytes.extend_from_slice(&[0; HEADER_BYTES]);
        exit_on_error(postcard::to_io(message, &mut *bytes).context("cannot encode a message"));
        let length = (bytes.len() - start - HEADER_BYTES) as u32;
        bytes[start..start + HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
        if start == 0 {
            self.filled.notify_one();
        }
    }
}

impl Inbox {
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        loop {
            if let Some((header, rest)) = self.bytes.split_first_chunk::<HEADER_BYTES>()
                && let Some(body) = rest.get(..u32::from_le_bytes(*header) as usize)
            {
                let message = postcard::from_bytes(body).context("cannot decode a message");
                self.bytes.advance(HEADER_BYTES + body.len());
                return message;
            }
            self.bytes.reserve(READ_BYTES);
            ensure!(self.stream.read_buf(&mut self.bytes).await? > 0, "a peer closed its connection");
        }
    }
}
