//! Ports on loopback.

use std::net::TcpListener;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST: u16 = 12_000;
const COUNT: u32 = 20_000;
/// Tells a child where its ports begin, as an offset from `FIRST`.
const OFFSET: &str = "LOGDRIVE_TEST_PORT_OFFSET";
const PORTS_PER_CHILD: u32 = 200;

/// An unused port below the ephemeral range, so that it is still free when a node restarts. `logdrive dev` uses lower
/// ports, and the scripts in `.ci` higher ones.
pub fn free_port() -> u16 {
    free_listener().local_addr().expect("a listener has an address").port()
}

/// A listener on a [`free_port`].
pub fn free_listener() -> TcpListener {
    for _ in 0..COUNT {
        let port = FIRST + reserve(1);
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            return listener;
        }
    }
    panic!("no port is free");
}

/// Gives a test in a child process its own ports. It could otherwise take those of a node that another test is restarting.
pub(crate) fn set_aside_for(child: &mut Command) {
    child.env(OFFSET, reserve(PORTS_PER_CHILD).to_string());
}

/// Returns the offset of the next `count` ports.
fn reserve(count: u32) -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let given: Option<u32> = std::env::var(OFFSET).ok().and_then(|text| text.parse().ok());
    let start = given.unwrap_or(std::process::id() % 1000 * 20);
    ((start + NEXT.fetch_add(count, Ordering::Relaxed)) % COUNT) as u16
}
