//! A TCP relay on loopback that delays, cuts or alters what passes through it.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use logdrive_testkit_base::wait::now;

/// Dropping it closes its port, and its connections with their next bytes.
pub(crate) struct Relay {
    pub(crate) address: String,
    is_cut: Arc<AtomicBool>,
}

impl Relay {
    /// `delay` applies in each direction; `alter` sees each piece that was read.
    pub(crate) fn start(target: &str, delay: Duration, alter: fn(&mut [u8])) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Relay { address: listener.local_addr().unwrap().to_string(), is_cut: Arc::default() };
        let (target, is_cut) = (target.to_owned(), relay.is_cut.clone());
        thread::spawn(move || {
            for near in listener.incoming().flatten().take_while(|_| !is_cut.load(Ordering::Relaxed)) {
                let Ok(far) = TcpStream::connect(&target) else { continue };
                forward(near.try_clone().unwrap(), far.try_clone().unwrap(), delay, alter, is_cut.clone());
                forward(far, near, delay, alter, is_cut.clone());
            }
        });
        relay
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_cut.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(&self.address);
    }
}

fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    delay: Duration,
    alter: fn(&mut [u8]),
    is_cut: Arc<AtomicBool>,
) {
    let (sender, pieces) = channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            alter(&mut buffer[..read]);
            if is_cut.load(Ordering::Relaxed)
                || sender.send((now() + delay, buffer[..read].to_vec())).is_err()
            {
                break;
            }
        }
    });
    thread::spawn(move || {
        let _ = to.set_nodelay(true);
        let _ = pieces.into_iter().try_for_each(|(due, piece)| {
            thread::sleep(due - now());
            to.write_all(&piece)
        });
        to.shutdown(Shutdown::Both)
    });
}
