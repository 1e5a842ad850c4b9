//! The network between the benchmark's nodes: TCP relays that add delay and can cut a node off.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::clock;

const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of chunks queued in each direction of a connection.
const CHUNKS_MAX: usize = 8192;
const NO_NODE: usize = usize::MAX;

/// The connections that one node dials.
pub(crate) struct Network {
    /// Where this node reaches each node.
    pub(crate) routes: Vec<SocketAddr>,
    relays: Vec<SocketAddr>,
    state: Arc<RelayState>,
}

struct RelayState {
    delay: Duration,
    isolated: AtomicUsize,
    closed: AtomicBool,
}

impl Network {
    /// Without a round-trip time (in seconds) or the need to partition, nodes connect directly.
    pub(crate) fn new(from: usize, nodes: &[SocketAddr], rtt: f64, can_partition: bool) -> Result<Network> {
        let delay = Duration::from_secs_f64(rtt / 2.0);
        let state = Arc::new(RelayState {
            delay,
            isolated: AtomicUsize::new(NO_NODE),
            closed: AtomicBool::new(false),
        });
        let mut network = Network { routes: nodes.to_vec(), relays: Vec::new(), state };
        if delay.is_zero() && !can_partition {
            return Ok(network);
        }
        for (to, &target) in nodes.iter().enumerate().filter(|(to, _)| *to != from) {
            let listener =
                TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("cannot listen on loopback")?;
            network.routes[to] = listener.local_addr()?;
            network.relays.push(listener.local_addr()?);
            let state = Arc::clone(&network.state);
            thread::spawn(move || {
                let callers = listener.incoming().map_while(io::Result::ok);
                for caller in callers.take_while(|_| !state.closed.load(Ordering::Acquire)) {
                    // If the target is down, the caller sees its connection close.
                    let _ = relay(caller, target, [from, to], &state);
                }
            });
        }
        Ok(network)
    }

    /// Drops all further traffic to and from this node.
    pub(crate) fn isolate(&self, node: usize) {
        self.state.isolated.store(node, Ordering::Release);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.state.closed.store(true, Ordering::Release);
        // Wakes the threads that wait in accept.
        self.relays.iter().for_each(|relay| drop(TcpStream::connect(relay)));
    }
}

fn relay(caller: TcpStream, target: SocketAddr, ends: [usize; 2], state: &Arc<RelayState>) -> io::Result<()> {
    let callee = TcpStream::connect(target)?;
    forward(caller.try_clone()?, callee.try_clone()?, ends, Arc::clone(state))?;
    forward(callee, caller, ends, Arc::clone(state))
}

fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    ends: [usize; 2],
    state: Arc<RelayState>,
) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = sync_channel(CHUNKS_MAX);
    thread::Builder::new().spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(read @ 1..) = from.read(&mut buffer)
            && sender.send((clock::now_nanos(), buffer[..read].to_vec())).is_ok()
        {}
    })?;
    thread::Builder::new().spawn(move || {
        let is_cut = || ends.contains(&state.isolated.load(Ordering::Acquire));
        for (read_at, chunk) in chunks {
            thread::sleep(state.delay.saturating_sub(clock::since(read_at)));
            if !is_cut() && to.write_all(&chunk).is_err() {
                break;
            }
        }
        if !is_cut() {
            let _ = to.shutdown(Shutdown::Both);
        }
    })?;
    Ok(())
}
