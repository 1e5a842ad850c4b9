//! The listening sockets: one per core, on one address, which no other process may share.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

use crate::limits::FrontDoorError;

/// Connections accepted before the other tasks of the core get their turn.
pub const ACCEPTS_PER_POLL: u64 = 16;
/// Pause after an accept that failed (no file descriptors left, most likely).
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// Connections waiting to be accepted, per core.
const BACKLOG: i32 = 4_096;

/// A killed process's sockets stay bound briefly, until the kernel has cancelled its pending operations.
const BIND_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(50);

/// Like [`listen_exclusively`], but waits briefly for an address in use, since a node is often restarted immediately.
pub fn listen_with_retry(address: SocketAddr) -> Result<TcpListener, FrontDoorError> {
    let mut tries = BIND_TIMEOUT.as_millis() / RETRY.as_millis();
    loop {
        match listen_exclusively(address) {
            Err(FrontDoorError::Listen { error, .. })
                if error.kind() == io::ErrorKind::AddrInUse && tries > 0 =>
            {
                tries -= 1;
                std::thread::sleep(RETRY);
            }
            result => return result,
        }
    }
}

/// Listens on an address, and fails if another socket does.
///
/// SO_REUSEPORT is off here. With it, a second node run by the same user would silently receive some of the first one's clients.
pub fn listen_exclusively(address: SocketAddr) -> Result<TcpListener, FrontDoorError> {
    let open = || -> io::Result<TcpListener> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        // Lingering connections from an earlier run must not block the address.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    open().map_err(|error| FrontDoorError::Listen { address, error })
}

/// Makes one listener per core out of the first.
pub fn share(first: TcpListener, cores: u16) -> Result<Vec<TcpListener>, FrontDoorError> {
    let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
    let address = first.local_addr().map_err(|error| FrontDoorError::Listen { address: unknown, error })?;
    let open = || -> io::Result<Vec<TcpListener>> {
        let first = Socket::from(first);
        // Now that we own the address, allow the other cores' sockets to share it.
        first.set_reuse_port(true)?;
        let mut listeners = vec![first.into()];
        for _ in 1..cores {
            let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
            socket.set_reuse_address(true)?;
            socket.set_reuse_port(true)?;
            socket.bind(&address.into())?;
            socket.listen(BACKLOG)?;
            listeners.push(socket.into());
        }
        Ok(listeners)
    };
    open().map_err(|error| FrontDoorError::Listen { address, error })
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn cores_share_listen_address_exclusively() {
        let first = listen_exclusively(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = first.local_addr().unwrap();
        let error = listen_with_retry(address).unwrap_err().to_string();
        assert!(error.contains(&address.to_string()), "{error}");
        let listeners = share(first, 3).unwrap();
        assert_eq!(listeners.len(), 3);
        assert!(listen_exclusively(address).is_err(), "also refused once it is shared between cores");

        for listener in &listeners {
            listener.set_nonblocking(true).unwrap();
        }
        let clients: Vec<TcpStream> = (0..64).map(|_| TcpStream::connect(address).unwrap()).collect();
        let accepted: Vec<usize> =
            listeners.iter().map(|listener| listener.incoming().take_while(Result::is_ok).count()).collect();
        assert_eq!(accepted.iter().sum::<usize>(), clients.len());
        assert!(accepted.iter().all(|&count| count > 0), "spread over all: {accepted:?}");
        drop(listeners);
        listen_exclusively(address).unwrap();
    }
}
