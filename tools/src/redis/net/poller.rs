//! Readiness of a core's client sockets, through one epoll instance.
//!
//! glommio would keep a poll in its ring for each socket. It cancels two timers on every pass of its loop, and the kernel looks
//! for each among those polls. With ten thousand idle clients, that search took most of a core's time. Here the ring holds one
//! poll, and an idle connection costs nothing.

use std::cell::RefCell;
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_lite::AsyncReadExt;
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SocketFlags};

/// The most events collected before the other tasks of the core get their turn.
const EVENTS_MAX: usize = 512;
/// How often to look for events while the process has no file descriptor left to wait with.
const FALLBACK_PAUSE: Duration = Duration::from_millis(1);

/// What is known about one socket.
#[derive(Default)]
struct Readiness {
    /// Everything was read, and no event has come since.
    is_drained: bool,
    /// A read may stop short of input for which no further event comes: its end, an error, or what follows urgent data.
    reads_short: bool,
    waker: Option<Waker>,
}

/// An edge-triggered epoll instance. Each socket belongs to one task.
pub(crate) struct Poller {
    epoll: OwnedFd,
    /// By file descriptor.
    sockets: RefCell<Vec<Readiness>>,
}

/// A core's listeners with their epoll instance. They are set up before the core runs, so that a failure stops the start.
pub(crate) struct Listeners {
    epoll: OwnedFd,
    sockets: Vec<OwnedFd>,
}

impl Listeners {
    pub(crate) fn new(listeners: impl IntoIterator<Item = TcpListener>) -> io::Result<Listeners> {
        let (epoll, mut sockets) = (epoll::create(CreateFlags::CLOEXEC)?, Vec::new());
        for listener in listeners {
            listener.set_nonblocking(true)?;
            watch(&epoll, listener.as_fd())?;
            sockets.push(listener.into());
        }
        Ok(Listeners { epoll, sockets })
    }
}

fn watch(epoll: &OwnedFd, socket: BorrowedFd<'_>) -> io::Result<()> {
    let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::PRI | EventFlags::ET;
    Ok(epoll::add(epoll, socket, EventData::new_u64(socket.as_raw_fd() as u64), flags)?)
}

impl Poller {
    /// Returns the poller, and the listeners in their order.
    pub(crate) fn new(Listeners { epoll, sockets }: Listeners) -> (Rc<Poller>, Vec<Polled>) {
        let poller = Rc::new(Poller { epoll, sockets: RefCell::default() });
        let listeners = sockets.into_iter().map(|socket| poller.adopt(socket)).collect();
        (poller, listeners)
    }

    fn adopt(self: &Rc<Self>, socket: OwnedFd) -> Polled {
        let mut sockets = self.sockets.borrow_mut();
        let places = sockets.len().max(socket.as_raw_fd() as usize + 1);
        sockets.resize_with(places, Readiness::default);
        Polled { socket, poller: self.clone() }
    }

    /// The task that wakes the sockets' tasks. It never ends.
    pub(crate) async fn run(self: Rc<Self>) {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        loop {
            self.wait().await;
            events.clear();
            // Without a timeout, this fails only for invalid arguments.
            let _ = epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&Timespec::default()));
            events.iter().for_each(|event| self.on_event(*event));
        }
    }

    /// Waits until there are events. glommio cannot wait for an arbitrary descriptor, but a new stream waits until its descriptor
    /// is readable before it first reads. That read then fails, because this is no socket.
    async fn wait(&self) {
        let Ok(duplicate) = self.epoll.try_clone() else {
            return glommio::timer::sleep(FALLBACK_PAUSE).await;
        };
        // SAFETY: the duplicate is owned here and given away; nothing else closes it.
        let mut stream = unsafe { glommio::net::TcpStream::from_raw_fd(duplicate.into_raw_fd()) };
        let _ = stream.read(&mut [0]).await;
    }

    fn on_event(&self, event: Event) {
        let (flags, mut sockets) = (event.flags, self.sockets.borrow_mut());
        let socket = &mut sockets[event.data.u64() as usize];
        socket.reads_short |=
            flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR | EventFlags::PRI);
        socket.is_drained &= !flags.contains(EventFlags::IN) && !socket.reads_short;
        if let Some(waker) = socket.waker.take() {
            waker.wake();
        }
    }
}

/// A connection or listener that a [`Poller`] watches.
pub(crate) struct Polled {
    socket: OwnedFd,
    poller: Rc<Poller>,
}

impl Polled {
    pub(crate) fn poll_accept(&self, context: &Context<'_>) -> Poll<io::Result<Polled>> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = ready!(self.poll_io(context, || rustix::net::accept_with(&self.socket, flags)))?;
        watch(&self.poller.epoll, socket.as_fd())?;
        Poll::Ready(Ok(self.poller.adopt(socket)))
    }

    pub(crate) fn poll_read(&self, context: &Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        if self.with_readiness(|socket| socket.is_drained) {
            return self.wait(context);
        }
        let read = self
            .poll_io(context, || Ok(rustix::net::recv(&self.socket, &mut *buffer, RecvFlags::DONTWAIT)?.0));
        // A short read has emptied the socket, which saves the call that would say so.
        let is_drained = match read {
            Poll::Ready(Ok(count)) => count > 0 && count < buffer.len(),
            Poll::Ready(Err(_)) => false,
            Poll::Pending => true,
        };
        self.with_readiness(|socket| socket.is_drained = is_drained && !socket.reads_short);
        read
    }

    pub(crate) fn poll_write(&self, context: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match super::socket::send_now(self, bytes) {
            Poll::Pending => self.wait(context),
            sent => sent,
        }
    }

    fn poll_io<T>(
        &self,
        context: &Context<'_>,
        call: impl FnMut() -> Result<T, Errno>,
    ) -> Poll<io::Result<T>> {
        match retry_on_intr(call) {
            Err(Errno::AGAIN) => self.wait(context),
            result => Poll::Ready(result.map_err(io::Error::from)),
        }
    }

    /// Has the socket's next event wake the current task.
    fn wait<T>(&self, context: &Context<'_>) -> Poll<T> {
        self.with_readiness(|socket| super::set_waker(&mut socket.waker, context));
        Poll::Pending
    }

    fn with_readiness<T>(&self, call: impl FnOnce(&mut Readiness) -> T) -> T {
        call(&mut self.poller.sockets.borrow_mut()[self.socket.as_raw_fd() as usize])
    }
}

impl AsFd for Polled {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Drop for Polled {
    fn drop(&mut self) {
        // Closing alone would not remove it while a child process that is being spawned holds a copy.
        let _ = epoll::delete(&self.poller.epoll, &self.socket);
        drop(self.with_readiness(std::mem::take));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::io::Write;
    use std::net::{Shutdown, TcpStream};

    use super::*;

    /// Runs `test` with both ends of a connection.
    fn with_connection<F: Future<Output = ()>>(test: impl FnOnce(Polled, TcpStream) -> F) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        glommio::LocalExecutorBuilder::default().io_memory(64 << 10).make().unwrap().run(async {
            let (poller, listeners) = Poller::new(Listeners::new([listener]).unwrap());
            let _polling = glommio::spawn_local(poller.clone().run());
            // Keeps the executor from parking with ready tasks; an engine has its watchdog for that.
            let _ticking = glommio::spawn_local(async {
                loop {
                    glommio::timer::sleep(Duration::from_millis(5)).await;
                }
            });
            let accepted = poll_fn(|context| listeners[0].poll_accept(context)).await.unwrap();
            test(accepted, client).await;
        });
    }

    #[test]
    fn the_end_of_input_is_seen_when_it_arrives_with_the_last_bytes() {
        with_connection(async |server, mut client| {
            let mut buffer = [0; 64];
            client.write_all(b"first").unwrap();
            assert_eq!(poll_fn(|context| server.poll_read(context, &mut buffer)).await.unwrap(), 5);
            client.write_all(b"last").unwrap();
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(poll_fn(|context| server.poll_read(context, &mut buffer)).await.unwrap(), 4);
            assert_eq!(poll_fn(|context| server.poll_read(context, &mut buffer)).await.unwrap(), 0);
        });
    }

    #[test]
    fn input_behind_urgent_data_is_read() {
        with_connection(async |server, mut client| {
            client.write_all(b"before").unwrap();
            rustix::net::send(&client, b"!", rustix::net::SendFlags::OOB).unwrap();
            client.write_all(b"after").unwrap();
            // Let the poller take the events first.
            glommio::timer::sleep(Duration::from_millis(20)).await;
            let (mut buffer, mut count) = ([0; 64], 0);
            while count < 11 {
                count += poll_fn(|context| server.poll_read(context, &mut buffer[count..])).await.unwrap();
            }
            assert_eq!(&buffer[..count], b"beforeafter");
        });
    }

    #[test]
    fn waiting_ends_only_with_an_event() {
        with_connection(async |_server, _client| {
            let (idle, has_returned) = (Poller::new(Listeners::new([]).unwrap()).0, Cell::new(false));
            let wait = async {
                idle.wait().await;
                has_returned.set(true);
            };
            futures_lite::future::or(wait, glommio::timer::sleep(Duration::from_millis(50))).await;
            assert!(!has_returned.get(), "the poller would spin");
        });
    }
}
