//! `[listen]`: the addresses that a node binds.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use logdrive::runtime::PeerAddress;
use toml::Spanned;

use super::check::{Check, Machine};
use super::file::File;
use crate::base::units::{is_loopback, split_address, unreachable_host, url_reason};

impl Check<'_> {
    /// The addresses for peers and clients. They default to the advertised ports on loopback.
    pub(super) fn listen(
        &mut self,
        file: &File,
        own: Option<&PeerAddress>,
    ) -> (Option<SocketAddr>, Option<SocketAddr>) {
        let peers =
            self.listen_at(file, "peers", file.listen.peers.as_ref(), own.map(|own| own.peer.as_str()));
        let clients =
            self.listen_at(file, "clients", file.listen.clients.as_ref(), own.map(|own| own.client.as_str()));
        self.distinct(file, ("peers", peers), ("clients", clients), file.listen.clients.as_ref());
        (peers, clients)
    }

    /// Refuses two addresses that cannot both be bound. `written` is the second.
    pub(super) fn distinct(
        &mut self,
        file: &File,
        (first_key, first): (&str, Option<SocketAddr>),
        (second_key, second): (&str, Option<SocketAddr>),
        written: Option<&Spanned<String>>,
    ) {
        let (Some(a), Some(b)) = (first, second) else { return };
        if a.port() == b.port() && (a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified()) {
            let reason = format!("{first_key} ({a}) and {second_key} ({b}) need two different ports");
            self.refuse(written.map_or(file.node.span(), Spanned::span), reason);
        }
    }

    pub(super) fn listen_at(
        &mut self,
        file: &File,
        key: &str,
        written: Option<&Spanned<String>>,
        advertised: Option<&str>,
    ) -> Option<SocketAddr> {
        if let Some(written) = written {
            let address = self.written_address(written)?;
            let advertised = advertised.and_then(|text| text.parse::<SocketAddr>().ok());
            if let Some(other) = advertised.filter(|other| other.ip() == address.ip() && *other != address) {
                self.warn(
                    written.span(),
                    format!("the node listens on {address}, but [[nodes]] advertises {other}"),
                )
                .set_help("use the same port, unless one is forwarded to the other");
            }
            return Some(address);
        }
        let (host, port) = split_address(advertised?).ok()?;
        if !is_loopback(host) {
            let reason = format!(
                "node {} is advertised as {host}, but `listen.{key}` is not set",
                file.node.get_ref()
            );
            self.refuse(file.node.span(), reason).set_help(format!(
                "a node listens on loopback by default: set [listen] {key} = \"0.0.0.0:{port}\""
            ));
            return None;
        }
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        Some(SocketAddr::new(bare.parse().unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), port))
    }

    fn written_address(&mut self, written: &Spanned<String>) -> Option<SocketAddr> {
        let text = written.get_ref();
        if let Some(address) = text.parse().ok().filter(|address: &SocketAddr| address.port() != 0) {
            return Some(address);
        }
        if let Some((host, port)) =
            split_address(text).ok().filter(|(host, _)| unreachable_host(host).is_none())
        {
            return self.named_address(written, host, port);
        }
        let port = text.rsplit(':').next().and_then(|port| port.parse().ok());
        let port = port.filter(|port| *port > 0).unwrap_or(7001_u16);
        let reason = url_reason(text).unwrap_or_else(|| {
            format!("`{text}` is not an IP address or a host name with a port to listen on")
        });
        self.refuse(written.span(), reason)
            .set_help(format!("for example \"0.0.0.0:{port}\" or \"127.0.0.1:{port}\""));
        None
    }

    fn named_address(&mut self, written: &Spanned<String>, host: &str, port: u16) -> Option<SocketAddr> {
        if self.machine == Machine::Any {
            // Nothing binds this. An address from the range for documentation keeps different names apart.
            let ip = [0x2001, 0xdb8, 0, 0, 0, 0, 0, crc32c::crc32c(host.as_bytes()) as u16];
            return Some(if is_loopback(host) {
                (Ipv4Addr::LOCALHOST, port).into()
            } else {
                (ip, port).into()
            });
        }
        let address = resolve(host, port).map_err(|reason| {
            self.refuse(written.span(), reason)
                .set_help(format!("correct the name, or listen on every interface with \"0.0.0.0:{port}\""));
        });
        let address = address.ok()?;
        if address.ip().is_loopback() && !is_loopback(host) {
            self.warn(
                written.span(),
                format!("{host} is {} here, which no other machine can reach", address.ip()),
            )
            .set_help(format!("correct /etc/hosts, or listen on every interface with \"0.0.0.0:{port}\""));
        }
        Some(address)
    }
}

/// One of a name's addresses that this machine has: not on loopback if possible, and then IPv4 if possible.
fn resolve(host: &str, port: u16) -> Result<SocketAddr, String> {
    let found = (host, port).to_socket_addrs().map_err(|error| format!("cannot look up {host}: {error}"))?;
    let mut found: Vec<SocketAddr> = found.collect();
    found.sort_by_key(|address| (address.ip().is_loopback(), address.is_ipv6()));
    let is_local = |address: &&SocketAddr| {
        let mut any_port = **address;
        any_port.set_port(0);
        UdpSocket::bind(any_port).is_ok()
    };
    found.iter().find(is_local).copied().ok_or_else(|| {
        let found: Vec<String> = found.iter().map(|address| address.ip().to_string()).collect();
        format!("{host} is {}, but this machine has no such address", found.join(" and "))
    })
}
