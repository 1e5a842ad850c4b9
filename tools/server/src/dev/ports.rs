//! Finds ports that are still free when a node binds them, at its first start or at a restart.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Below Linux's default ephemeral range, where any outgoing connection could take a port.
const CANDIDATES: Range<u16> = 10_000..12_000;

/// The ports of one cluster. Until this is dropped, no other `dev` chooses them.
#[derive(Debug, Default)]
pub(super) struct Ports {
    /// An abstract socket named after each port. Unlike a listener, it leaves the port free for the node.
    claims: Vec<UnixDatagram>,
}

impl Ports {
    /// Claims `port`, or any free port if it is 0.
    pub(super) fn claim(&mut self, port: u16) -> io::Result<u16> {
        if port == 0 {
            return self.claim_any();
        }
        let name = SocketAddr::from_abstract_name(format!("logdrive-dev-port-{port}"))?;
        let claim = UnixDatagram::bind_addr(&name)?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        self.claims.push(claim);
        Ok(port)
    }

    fn claim_any(&mut self) -> io::Result<u16> {
        // A varying start keeps the clients of an earlier cluster from reaching this one.
        let start = std::process::id() as usize * 29 % CANDIDATES.len();
        for port in CANDIDATES.cycle().skip(start).take(CANDIDATES.len()) {
            match self.claim(port) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                result => return result,
            }
        }
        Err(io::Error::other(format!(
            "all ports from {} to {} are in use",
            CANDIDATES.start,
            CANDIDATES.end - 1
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_get_different_ports_before_their_nodes_listen() {
        let (mut first, mut second) = (Ports::default(), Ports::default());
        let port = first.claim(0).unwrap();
        assert!(CANDIDATES.contains(&port));
        assert_ne!(second.claim(0).unwrap(), port);
        assert_eq!(second.claim(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
