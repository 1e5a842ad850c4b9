//! The records of a client's TLS connection.

use std::io;
use std::task::{Poll, ready};

use logdrive::runtime::{AsyncSocket, TlsSession};
use logdrive_tls::Session;

use super::socket;

/// Record bytes read at once before the login, where tiny records must not cost the core much.
pub const PENDING_READ_BYTES: usize = 2 << 10;
/// Reply bytes encrypted at once.
const CHUNK_BYTES: usize = 64 << 10;
/// Capacity for records that an idle connection keeps.
const KEPT_BYTES: usize = 16 << 10;
/// The limit on record bytes between handshake and login. The frontend counts only plaintext, and key updates carry none.
const PENDING_BYTES_MAX: usize = 32 << 10;

/// The TLS state of one client.
pub struct Encryption {
    session: Session,
    /// Encrypted replies, of which `sent` bytes are on the wire.
    records: Vec<u8>,
    sent: usize,
    /// The plaintext bytes that `records` carries.
    carried: usize,
    pending_bytes: usize,
}

impl Encryption {
    pub fn new(session: Session) -> Encryption {
        Encryption { session, records: Vec::new(), sent: 0, carried: 0, pending_bytes: 0 }
    }

    /// Counts record bytes of a client that has not logged in. Returns false if they are too many.
    pub fn charge_pending(&mut self, bytes: usize) -> bool {
        self.pending_bytes += bytes;
        self.pending_bytes <= PENDING_BYTES_MAX
    }

    /// See [`TlsSession::decrypt`].
    #[inline]
    pub fn decrypt(&mut self, records: &[u8], plain: &mut Vec<u8>) -> io::Result<()> {
        self.session.decrypt(records, plain)
    }

    /// Sends a prefix of `output` through `send`. Bytes count as sent only once their records are, so backpressure works as it
    /// does without TLS. After `Pending`, call again with the same prefix.
    pub fn poll_send(
        &mut self,
        output: &[u8],
        mut send: impl FnMut(&[u8]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.records.is_empty() {
            self.carried = output.len().min(CHUNK_BYTES);
            self.session.encrypt(&output[..self.carried], &mut self.records)?;
        }
        while self.sent < self.records.len() {
            self.sent += ready!(send(&self.records[self.sent..]))?;
        }
        self.sent = 0;
        self.records.clear();
        if self.carried >= output.len() {
            self.records.shrink_to(KEPT_BYTES);
        }
        // The output is shorter only if the frontend dropped it to disconnect the client.
        Poll::Ready(Ok(self.carried.min(output.len())))
    }

    #[inline]
    pub fn is_closed(&self) -> bool {
        self.session.is_closed()
    }

    /// Sends close_notify if the socket has room. OpenSSL reports an error without it.
    pub fn close(&mut self, stream: &AsyncSocket) {
        self.session.close(&mut self.records);
        let _ = socket::send_now(stream, &self.records[self.sent..]);
    }
}
