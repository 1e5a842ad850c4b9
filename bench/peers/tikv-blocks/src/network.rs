//! Loopback TCP between the nodes: one connection per pair, and one frame per turn and peer.
//!
//! A frame is its length as a little-endian `u32`, then its items. Each begins with a varint, which is its group times four plus its kind.

use std::io::{BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use crossbeam_channel::Sender;
use peer_common::{NODES, exit_on_error, leader_of};
use protobuf::{CodedInputStream, CodedOutputStream, Message as _};
use raft::eraftpb::Message;

const HEADER_BYTES: usize = 4;
const READ_BYTES: usize = 256 << 10;
const RAFT: u32 = 0;
const CALL: u32 = 1;
const ANSWER: u32 = 2;

/// Items with their groups.
pub(crate) type Messages = Vec<(usize, Item)>;

pub(crate) enum Item {
    Raft(Message),
    /// A write that `node` forwards to the leader. raft-rs can forward proposals itself, but returns no answer.
    Call {
        node: usize,
        call: usize,
        command: Bytes,
    },
    Answer {
        call: usize,
    },
}

/// A node's connections, by peer. Its store and its writer both send on them.
pub(crate) type Links = [Option<Arc<Mutex<TcpStream>>>; NODES];

/// The next frame for each peer.
#[derive(Default)]
pub(crate) struct Frames([Vec<u8>; NODES]);

impl Frames {
    pub(crate) fn push(&mut self, group: usize, messages: &[Message]) -> Result<()> {
        for message in messages {
            let size = message.compute_size();
            let mut output = self.begin(message.to as usize - 1, group, RAFT, size as usize)?;
            output.write_raw_varint32(size)?;
            message.write_to_with_cached_sizes(&mut output)?;
            output.flush()?;
        }
        Ok(())
    }

    pub(crate) fn push_call(&mut self, group: usize, node: usize, call: usize, command: &[u8]) -> Result<()> {
        let mut output = self.begin(leader_of(group), group, CALL, command.len())?;
        output.write_raw_varint32((call * NODES + node) as u32)?;
        output.write_bytes_no_tag(command)?;
        Ok(output.flush()?)
    }

    pub(crate) fn push_answer(&mut self, node: usize, call: usize) -> Result<()> {
        let mut output = self.begin(node, 0, ANSWER, 0)?;
        output.write_raw_varint32(call as u32)?;
        Ok(output.flush()?)
    }

    fn begin(&mut self, peer: usize, group: usize, kind: u32, bytes: usize) -> Result<CodedOutputStream<'_>> {
        let frame = &mut self.0[peer];
        frame.resize(frame.len().max(HEADER_BYTES), 0);
        frame.reserve(bytes + 16);
        let mut output = CodedOutputStream::vec(frame);
        output.write_raw_varint32(group as u32 * 4 + kind)?;
        Ok(output)
    }

    pub(crate) fn send(&mut self, links: &Links) -> Result<()> {
        for (frame, link) in self.0.iter_mut().zip(links) {
            let Some(link) = link.as_ref().filter(|_| !frame.is_empty()) else { continue };
            let length = u32::try_from(frame.len() - HEADER_BYTES).context("a frame exceeds 4 GiB")?;
            frame[..HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
            link.lock().unwrap_or_else(PoisonError::into_inner).write_all(frame).context("cannot send")?;
            frame.clear();
        }
        Ok(())
    }
}

/// Connects all pairs of nodes. A thread for each end decodes its frames into the node's inbox.
pub(crate) fn connect<E: Send + 'static>(
    inboxes: &[Sender<E>],
    event: fn(Messages) -> E,
) -> Result<[Links; NODES]> {
    let mut mesh: [Links; NODES] = Default::default();
    for (first, second) in (0..NODES).flat_map(|first| (0..first).map(move |second| (first, second))) {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let near = TcpStream::connect(listener.local_addr()?)?;
        for (node, peer, stream) in [(first, second, near), (second, first, listener.accept()?.0)] {
            stream.set_nodelay(true)?;
            mesh[node][peer] = Some(Arc::new(Mutex::new(stream.try_clone()?)));
            let (mut input, inbox) = (BufReader::with_capacity(READ_BYTES, stream), inboxes[node].clone());
            std::thread::spawn(
                move || while inbox.send(event(exit_on_error(receive(&mut input)))).is_ok() {},
            );
        }
    }
    Ok(mesh)
}

fn receive(input: &mut impl Read) -> Result<Messages> {
    let mut header = [0; HEADER_BYTES];
    input.read_exact(&mut header).context("cannot receive")?;
    let mut body = vec![0; u32::from_le_bytes(header) as usize];
    input.read_exact(&mut body).context("cannot receive")?;
    // Decoded from `Bytes`, the entries' values are slices of the frame instead of copies.
    let body = Bytes::from(body);
    let (mut input, mut messages) = (CodedInputStream::from_carllerche_bytes(&body), Vec::new());
    while !input.eof()? {
        let tag = input.read_raw_varint32()?;
        let item = match tag % 4 {
            RAFT => Item::Raft(input.read_message()?),
            CALL => {
                let number = input.read_raw_varint32()? as usize;
                Item::Call {
                    node: number % NODES,
                    call: number / NODES,
                    command: input.read_carllerche_bytes()?,
                }
            }
            ANSWER => Item::Answer { call: input.read_raw_varint32()? as usize },
            kind => bail!("a frame has an item of the unknown kind {kind}"),
        };
        messages.push((tag as usize / 4, item));
    }
    Ok(messages)
}
