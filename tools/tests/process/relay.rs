//! A TCP relay on loopback that delays, cuts or alters what passes through it, or loses its packets.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use logdrive_testkit_base::wait::now;
use socket2::{SockFilter, SockRef};

/// Dropping it closes its port and its connections.
pub(crate) struct Relay {
    pub(crate) address: String,
    listener: TcpListener,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    delay: Duration,
    /// In percent: of the packets from those who dial, and from the target.
    loss: [u32; 2],
    /// The open sockets, each with its index in `loss`.
    sockets: Vec<(usize, Weak<TcpStream>)>,
    is_closed: bool,
}

impl State {
    fn sockets(&self) -> impl Iterator<Item = (usize, Arc<TcpStream>)> {
        self.sockets.iter().filter_map(|(side, socket)| Some((*side, socket.upgrade()?)))
    }
}

impl Relay {
    /// `delay` applies in each direction; `alter` sees each piece that was read.
    pub(crate) fn start(target: &str, delay: Duration, alter: fn(&mut [u8])) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Relay {
            address: listener.local_addr().unwrap().to_string(),
            listener: listener.try_clone().unwrap(),
            state: Arc::new(Mutex::new(State { delay, ..State::default() })),
        };
        let (target, shared) = (target.to_owned(), relay.state.clone());
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let mut state = shared.lock().unwrap();
                if state.is_closed {
                    return;
                }
                let Ok(far) = TcpStream::connect(&target) else { continue };
                let ends = [near, far].map(Arc::new);
                for (side, socket) in ends.iter().enumerate() {
                    lose(SockRef::from(&**socket), state.loss[side]);
                    state.sockets.push((side, Arc::downgrade(socket)));
                    forward(socket.clone(), ends[1 - side].clone(), alter, shared.clone());
                }
            }
        });
        relay
    }

    pub(crate) fn set_delay(&self, delay: Duration) {
        self.state.lock().unwrap().delay = delay;
    }

    /// Drops these percentages of the packets from those who dial and from the target, as a firewall would.
    pub(crate) fn set_loss(&self, loss: [u32; 2]) {
        let mut state = self.state.lock().unwrap();
        state.loss = loss;
        lose(SockRef::from(&self.listener), loss[0]);
        state.sockets().for_each(|(side, socket)| lose(SockRef::from(&*socket), loss[side]));
    }

    /// Closes the present connections.
    pub(crate) fn disconnect(&self) {
        self.state.lock().unwrap().sockets().for_each(|(_, socket)| _ = socket.shutdown(Shutdown::Both));
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.state.lock().unwrap().is_closed = true;
        self.set_loss([0, 0]);
        self.disconnect();
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(&self.address);
    }
}

/// Makes the kernel drop incoming packets at random, before TCP sees them. Unlike a firewall, a socket filter needs no privilege.
fn lose(socket: SockRef<'_>, percent: u32) {
    // From linux/filter.h.
    const LOAD: u16 = 0x20;
    const RANDOM: u32 = 0xffff_f038;
    const REMAINDER: u16 = 0x94;
    const IF_AT_LEAST: u16 = 0x35;
    const KEEP_BYTES: u16 = 0x06;
    let program = [
        (LOAD, 0, RANDOM),
        (REMAINDER, 0, 100),
        (IF_AT_LEAST, 1, percent),
        (KEEP_BYTES, 0, u32::MAX),
        (KEEP_BYTES, 0, 0),
    ];
    socket
        .attach_filter(&program.map(|(code, else_skip, value)| SockFilter::new(code, 0, else_skip, value)))
        .unwrap();
}

fn forward(from: Arc<TcpStream>, to: Arc<TcpStream>, alter: fn(&mut [u8]), state: Arc<Mutex<State>>) {
    let (sender, pieces) = channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(read @ 1..) = (&*from).read(&mut buffer) {
            alter(&mut buffer[..read]);
            let due = now() + state.lock().unwrap().delay;
            if sender.send((due, buffer[..read].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        let _ = to.set_nodelay(true);
        let _ = pieces.into_iter().try_for_each(|(due, piece)| {
            thread::sleep(due - now());
            (&*to).write_all(&piece)
        });
        to.shutdown(Shutdown::Both)
    });
}
