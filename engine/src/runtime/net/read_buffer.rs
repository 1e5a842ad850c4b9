//! A link's receive buffer, which splits the byte stream into messages.

use crate::wire::gossip::Gossip;
use crate::wire::{FRAME_BYTES_MAX, FrameError, HEADER_LEN, HandshakeError, frame_len};

/// Why data from a peer could not be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidMessage {
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Gossip(#[from] HandshakeError),
}

/// A message from a peer.
pub(crate) enum Message<'a> {
    Frame(&'a [u8]),
    Gossip(Gossip),
}

/// A link's unprocessed input, from which frames are borrowed in place. It grows to fit the largest frame and
/// shrinks once large frames stop arriving.
pub(crate) struct ReadBuffer {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
    /// How many times the buffer has emptied since the last large frame.
    drains: u32,
}

impl ReadBuffer {
    const BASE: usize = 256 << 10;
    /// Less room than this at the end is not worth a system call.
    const LOW: usize = 32 << 10;
    /// A grown buffer shrinks when `drains` reaches this value.
    const SHRINK_AFTER_DRAINS: u32 = 1000;

    pub(crate) fn new() -> ReadBuffer {
        ReadBuffer { bytes: vec![0; ReadBuffer::BASE], start: 0, end: 0, drains: 0 }
    }

    /// The free space to read into; never empty.
    pub(crate) fn free(&mut self) -> &mut [u8] {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
            self.drains += 1;
            if self.drains >= ReadBuffer::SHRINK_AFTER_DRAINS {
                self.drains = 0;
                self.bytes.truncate(ReadBuffer::BASE);
                self.bytes.shrink_to_fit();
            }
        } else if self.bytes.len() - self.end < ReadBuffer::LOW {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        &mut self.bytes[self.end..]
    }

    pub(crate) fn filled(&mut self, count: usize) {
        self.end += count;
    }

    /// The next complete message. If more bytes are needed, makes room for them and returns `None`.
    pub(crate) fn message(&mut self, version: u16) -> Result<Option<Message<'_>>, InvalidMessage> {
        let begun = &self.bytes[self.start..self.end];
        let (len, is_news) = match Gossip::len(begun) {
            Some(len) => (len?, true),
            None if begun.len() < HEADER_LEN => return Ok(None),
            None => (frame_len(begun, version)?, false),
        };
        assert!(len <= FRAME_BYTES_MAX, "both kinds are bounded");
        if begun.len() < len {
            self.make_room(len);
            return Ok(None);
        }
        let message = self.start..self.start + len;
        self.start += len;
        let message = &self.bytes[message];
        Ok(Some(if is_news { Message::Gossip(Gossip::decode(message)?) } else { Message::Frame(message) }))
    }

    /// Ensures that a frame of `len` bytes fits at `start`.
    fn make_room(&mut self, len: usize) {
        if len > ReadBuffer::BASE {
            self.drains = 0;
        }
        if self.start + len > self.bytes.len() {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            if len + ReadBuffer::LOW > self.bytes.len() {
                self.bytes.resize(len + ReadBuffer::LOW, 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{FrameBuilder, Pulse, VERSION_MAX};

    fn frame(pulse: u64) -> Vec<u8> {
        let mut builder = FrameBuilder::new();
        builder.pulse(Pulse {
            seq: pulse,
            echo: 0,
            healthy: true,
            full: false,
            drained: false,
            support_epoch: 1,
            promise_ms: 0,
            durable_end: 0,
        });
        let mut out = Vec::new();
        builder.finish(1, VERSION_MAX, &mut out);
        out
    }

    fn gossip(level: u16) -> Vec<u8> {
        let mut out = Vec::new();
        Gossip { level, ..Gossip::default() }.encode(&mut out);
        out
    }

    fn feed(buffer: &mut ReadBuffer, mut bytes: &[u8], step: usize) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        while !bytes.is_empty() {
            let free = buffer.free();
            let count = step.min(bytes.len()).min(free.len());
            free[..count].copy_from_slice(&bytes[..count]);
            buffer.filled(count);
            bytes = &bytes[count..];
            while let Some(message) = buffer.message(VERSION_MAX).unwrap() {
                frames.push(match message {
                    Message::Frame(frame) => frame.to_vec(),
                    Message::Gossip(told) => gossip(told.level),
                });
            }
        }
        frames
    }

    #[test]
    fn frames_come_out_whole_however_the_bytes_arrive() {
        let sent: Vec<Vec<u8>> = (0..200).flat_map(|n| [frame(n), gossip(n as u16)]).collect();
        let bytes = sent.concat();
        for step in [1, 7, HEADER_LEN, 1000, bytes.len()] {
            assert_eq!(feed(&mut ReadBuffer::new(), &bytes, step), sent, "step {step}");
        }
    }

    #[test]
    fn buffer_always_has_room_for_partial_frame() {
        // Many buffers' worth of frames whose size does not divide the buffer's.
        let sent: Vec<Vec<u8>> = (0..20_000).map(frame).collect();
        let mut buffer = ReadBuffer::new();
        assert_eq!(feed(&mut buffer, &sent.concat(), 100_000), sent);
        // A large frame makes it grow; much later it is small again.
        buffer.make_room(1 << 20);
        assert!(buffer.bytes.len() > 1 << 20);
        for _ in 0..ReadBuffer::SHRINK_AFTER_DRAINS {
            buffer.free();
        }
        assert_eq!(buffer.bytes.len(), ReadBuffer::BASE);
    }

    #[test]
    fn garbage_is_an_error() {
        let mut buffer = ReadBuffer::new();
        buffer.free()[..HEADER_LEN].fill(0x55);
        buffer.filled(HEADER_LEN);
        assert!(buffer.message(VERSION_MAX).is_err());
    }
}
