//! Ports on loopback.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};

/// An unused port below the ephemeral range, so that it is still free when a node restarts. `logdrive dev` uses lower
/// ports, and the scripts in `.ci` higher ones.
pub fn free_port() -> u16 {
    free_listener().local_addr().expect("a listener has an address").port()
}

/// A listener on a [`free_port`].
pub fn free_listener() -> TcpListener {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = 12_000 + (std::process::id() % 1000) as u16 * 20;
    for _ in 0..20_000 {
        let port = 12_000 + (start - 12_000 + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            return listener;
        }
    }
    panic!("no port is free");
}
