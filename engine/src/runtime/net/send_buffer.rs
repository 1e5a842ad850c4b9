//! A link's unsent output: bytes of its own, with the large payloads of the entry cache spliced in.

use std::io::IoSlice;

use super::connection::OUT_KEEP_BYTES;
use crate::wire::Splice;

/// The most slices in one system call.
const SLICES_MAX: usize = 256;

/// The output is a sequence of *pieces*. Piece `2n + 1` is the payload of splice `n`, and the even ones are the bytes around those.
/// Add to it only while nothing of it was sent.
#[derive(Default)]
pub(super) struct SendBuffer {
    pub(super) bytes: Vec<u8>,
    pub(super) splices: Vec<Splice>,
    /// The first piece that is not fully sent, and how much of it is.
    piece: usize,
    sent: usize,
}

impl SendBuffer {
    /// Offers the unsent output to `send`, which returns how many bytes it took, until all is sent or it fails. A later call goes on
    /// from there.
    pub(super) fn drain<E>(
        &mut self,
        mut send: impl FnMut(&[IoSlice<'_>]) -> Result<usize, E>,
    ) -> Result<(), E> {
        while self.skip_sent() {
            self.sent += match self.splices.is_empty() {
                true => send(&[IoSlice::new(&self.bytes[self.sent..])])?,
                false => self.send_pieces(&mut send)?,
            };
        }
        self.clear();
        Ok(())
    }

    /// Drops the output, and with it the references to payloads.
    pub(super) fn clear(&mut self) {
        (self.piece, self.sent) = (0, 0);
        self.splices.clear();
        self.bytes.clear();
        self.bytes.shrink_to(OUT_KEEP_BYTES);
    }

    /// Moves to the first unsent byte. Returns false if there is none.
    fn skip_sent(&mut self) -> bool {
        while let Some(len) = self.piece(self.piece).map(<[u8]>::len) {
            if self.sent < len {
                return true;
            }
            (self.piece, self.sent) = (self.piece + 1, self.sent - len);
        }
        false
    }

    #[inline(never)]
    fn send_pieces<R>(&self, send: impl FnOnce(&[IoSlice<'_>]) -> R) -> R {
        let pieces = (self.piece..).map_while(|number| self.piece(number)).filter(|piece| !piece.is_empty());
        let (mut slices, mut count) = ([IoSlice::new(&[]); SLICES_MAX], 0);
        for (slice, piece) in slices.iter_mut().zip(pieces) {
            *slice = IoSlice::new(piece);
            count += 1;
        }
        slices[0].advance(self.sent);
        send(&slices[..count])
    }

    fn piece(&self, number: usize) -> Option<&[u8]> {
        let next = self.splices.get(number / 2);
        if number % 2 == 1 {
            return Some(next?.payload.bytes());
        }
        let start = if number == 0 { 0 } else { self.splices.get(number / 2 - 1)?.at };
        Some(&self.bytes[start..next.map_or(self.bytes.len(), |splice| splice.at)])
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use logdrive_wal::Checksum;
    use rustix::io::Errno;

    use super::*;
    use crate::runtime::executor::send_slices;
    use crate::wire::SharedPayload;

    /// Adds own bytes and payloads of these lengths in turn, and returns what the peer should receive.
    fn fill(buffer: &mut SendBuffer, lengths: &[usize]) -> Vec<u8> {
        let all: Vec<u8> = (0..lengths.iter().sum()).map(|n: usize| (n % 251) as u8).collect();
        let mut rest = &all[..];
        for (number, &len) in lengths.iter().enumerate() {
            let piece = rest.split_off(..len).unwrap();
            if number % 2 == 0 {
                buffer.bytes.extend_from_slice(piece);
            } else {
                let payload = SharedPayload::new(len, piece, Checksum::of(piece));
                buffer.splices.push(Splice { at: buffer.bytes.len(), payload });
            }
        }
        all
    }

    #[test]
    fn output_arrives_whole_wherever_writes_end() {
        let mut buffer = SendBuffer::default();
        for lengths in [&[][..], &[9], &[0, 5], &[3, 7, 0, 4, 1, 6, 5], &[2, 8, 0, 8]] {
            for step in 1..30 {
                let (expected, mut received) = (fill(&mut buffer, lengths), Vec::new());
                // The socket is full after each write.
                let mut is_full = false;
                let mut send = |slices: &[IoSlice<'_>]| {
                    is_full = !is_full;
                    let before = received.len();
                    if !is_full {
                        received.extend(slices.iter().flat_map(|slice| slice.iter().copied()).take(step));
                    }
                    if is_full { Err(Errno::AGAIN) } else { Ok(received.len() - before) }
                };
                while buffer.drain(&mut send).is_err() {}
                assert_eq!(received, expected, "{lengths:?} in steps of {step}");
                assert!(buffer.splices.is_empty());
            }
        }
    }

    #[test]
    fn many_payloads_pass_through_a_full_socket() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        rustix::net::sockopt::set_socket_send_buffer_size(&ours, 20_000).unwrap();
        let mut buffer = SendBuffer::default();
        let expected = fill(&mut buffer, &[0, 701, 13, 97].repeat(SLICES_MAX));
        let (mut received, mut chunk) = (Vec::new(), vec![0; 1 << 20]);
        while let Err(error) = buffer.drain(|slices| send_slices(ours.as_fd(), slices)) {
            assert_eq!(error, Errno::AGAIN);
            let count = theirs.read(&mut chunk).unwrap();
            received.extend_from_slice(&chunk[..count]);
        }
        assert!(!received.is_empty(), "the socket was full");
        drop(ours);
        theirs.read_to_end(&mut received).unwrap();
        assert!(received == expected);
    }
}
