//! One TCP connection to a peer, plain or with TLS.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use logdrive_shard::NodeId;
use rustix::net::{Shutdown, shutdown};

use crate::executor::{self, AsyncSocket};
use crate::tls::{ClientTls, PeerTls, TlsSession};

/// A buffer that has grown beyond this size releases the excess.
pub const OUT_KEEP_BYTES: usize = 4 << 20;
/// Encrypted bytes read at once.
const TLS_BUFFER_BYTES: usize = 256 << 10;

pub struct Connection {
    pub socket: AsyncSocket,
    tls: Option<Box<RefCell<Encryption>>>,
    /// The total bytes read from the socket.
    received: Cell<u64>,
}

impl Connection {
    /// Takes ownership of a connected socket. With `buffer_bytes` at 0, the kernel tunes its buffers.
    pub fn new(socket: OwnedFd, buffer_bytes: usize) -> io::Result<Connection> {
        let socket = socket2::Socket::from(socket);
        if buffer_bytes > 0 {
            socket.set_send_buffer_size(buffer_bytes)?;
            socket.set_recv_buffer_size(buffer_bytes)?;
        }
        socket.set_tcp_nodelay(true)?;
        // Pulses are sent continuously, so unacknowledged bytes reveal a peer that lost power or its cable.
        socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
        // Retransmit at a constant interval: under packet loss, exponential backoff would outlast the
        // election timeout.
        socket.set_tcp_thin_linear_timeouts(true)?;
        Ok(Connection {
            socket: AsyncSocket::new(executor::current(), socket.into()),
            tls: None,
            received: Cell::new(0),
        })
    }

    pub async fn accept_tls(&mut self, tls: &dyn PeerTls, received: Vec<u8>) -> io::Result<()> {
        self.tls = Some(Encryption::new(tls.accept(&mut self.socket, received).await?)?);
        Ok(())
    }

    pub async fn dial_tls(&mut self, tls: &dyn PeerTls, node: NodeId) -> io::Result<()> {
        self.tls = Some(Encryption::new(tls.dial(&mut self.socket, node).await?)?);
        Ok(())
    }

    pub async fn dial_tls_as_client(&mut self, tls: &dyn ClientTls, host: &str) -> io::Result<()> {
        self.tls = Some(Encryption::new(tls.dial(&mut self.socket, host).await?)?);
        Ok(())
    }

    pub fn is_plain(&self) -> bool {
        self.tls.is_none()
    }

    /// Whether the other side may speak as `node`. A plain connection proves nothing either way.
    pub fn may_be(&self, node: NodeId) -> bool {
        self.tls.as_ref().is_none_or(|tls| tls.borrow().session.is_node(node))
    }

    pub fn received_bytes(&self) -> u64 {
        self.received.get()
    }

    /// Reads plaintext into a buffer that is not empty.
    pub async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.read_socket(buffer).await };
        let room = buffer.len().min(TLS_BUFFER_BYTES);
        loop {
            let count = tls.borrow_mut().take_plain(buffer);
            if count > 0 {
                return Ok(count);
            }
            match self.read_socket(&mut buffer[..room]).await? {
                0 => return Ok(0),
                count => tls.borrow_mut().decrypt(&buffer[..count])?,
            }
        }
    }

    async fn read_socket(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = poll_fn(|context| self.socket.poll_recv(context, buffer)).await?;
        self.received.set(self.received.get() + count as u64);
        Ok(count)
    }

    /// Encrypts `bytes` in place if the connection uses TLS.
    pub fn encrypt(&self, bytes: &mut Vec<u8>) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        let Encryption { session, spare, .. } = &mut *tls.borrow_mut();
        std::mem::swap(bytes, spare);
        let result = session.encrypt(spare, bytes);
        spare.clear();
        spare.shrink_to(OUT_KEEP_BYTES);
        result
    }

    /// Frees the room that encryption keeps for the next messages.
    pub fn shrink(&self) {
        if let Some(tls) = &self.tls {
            let Encryption { plain, spare, .. } = &mut *tls.borrow_mut();
            plain.shrink_to_fit();
            spare.shrink_to_fit();
        }
    }

    pub async fn write_all(&self, mut message: Vec<u8>) -> io::Result<()> {
        self.write_from(&mut message).await
    }

    pub(crate) async fn write_from(&self, message: &mut Vec<u8>) -> io::Result<()> {
        self.encrypt(message)?;
        let mut bytes = message.as_slice();
        while !bytes.is_empty() {
            let written = poll_fn(|context| self.socket.poll_send(context, bytes)).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            bytes = &bytes[written..];
        }
        Ok(())
    }

    pub async fn read_exact(&self, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            let read = self.read(buffer).await?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            buffer = &mut buffer[read..];
        }
        Ok(())
    }

    /// The socket, to read its statistics.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Shuts down both directions, which wakes any reader.
    pub fn shut(&self) {
        // It may be gone already.
        let _ = shutdown(&self.socket, Shutdown::Both);
    }

    /// Leaves this executor, to be handed to another core.
    pub fn detach(self) -> Detached {
        Detached { socket: self.socket.into_fd(), tls: self.tls }
    }
}

const USER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// A connection on its way from one core to another.
pub struct Detached {
    pub socket: OwnedFd,
    tls: Option<Box<RefCell<Encryption>>>,
}

impl Detached {
    pub fn attach(self, buffer_bytes: usize) -> io::Result<Connection> {
        Ok(Connection { tls: self.tls, ..Connection::new(self.socket, buffer_bytes)? })
    }
}

struct Encryption {
    session: Box<dyn TlsSession>,
    /// Decrypted input, of which `taken` bytes were read.
    plain: Vec<u8>,
    taken: usize,
    /// Empty; swapped with the buffer that is encrypted.
    spare: Vec<u8>,
}

impl Encryption {
    fn new(session: Box<dyn TlsSession>) -> io::Result<Box<RefCell<Encryption>>> {
        let mut tls = Encryption { session, plain: Vec::new(), taken: 0, spare: Vec::new() };
        tls.decrypt(&[])?;
        Ok(Box::new(RefCell::new(tls)))
    }

    /// Call it only when all plaintext was taken.
    fn decrypt(&mut self, records: &[u8]) -> io::Result<()> {
        self.plain.clear();
        self.taken = 0;
        self.session.decrypt(records, &mut self.plain)
    }

    fn take_plain(&mut self, buffer: &mut [u8]) -> usize {
        let count = buffer.len().min(self.plain.len() - self.taken);
        buffer[..count].copy_from_slice(&self.plain[self.taken..][..count]);
        self.taken += count;
        count
    }
}
