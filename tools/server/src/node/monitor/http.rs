//! Read-only HTTP/1.1, one request per connection, on threads of its own.
//!
//! `httparse` parses. The loop around it is ours because connections must be bounded in number, bytes and time, and idle ones must not lock
//! the probes out.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::base::os;

/// Each connection takes a thread and a file. At the limit, the oldest one that waits for its client is closed.
pub(crate) const CONNECTIONS_MAX: usize = 32;
const HEAD_BYTES_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 100;
/// The time that a client has to send its request, and again to take the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most that [`get`] reads.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// No header contains anything from a request.
const FIXED_HEADERS: &str = "Connection: close\r\nAllow: GET, HEAD\r\nCache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
    Content-Security-Policy: default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; img-src data:\r\n";

pub(super) struct Response {
    status: &'static str,
    content_type: &'static str,
    body: Vec<u8>,
}

impl Response {
    pub(super) fn ok(content_type: &'static str, body: impl Into<Vec<u8>>) -> Response {
        Response { status: "200 OK", content_type, body: body.into() }
    }

    /// One line of plain text.
    pub(super) fn text(status: &'static str, line: &str) -> Response {
        Response { status, content_type: "text/plain; charset=utf-8", body: format!("{line}\n").into() }
    }
}

struct Connection {
    stream: TcpStream,
    /// Its response is being built, so closing it would not free its thread.
    is_working: AtomicBool,
}

/// Dropping this closes the port.
pub(crate) struct Listening(Arc<TcpListener>);

impl Drop for Listening {
    fn drop(&mut self) {
        // This makes `accept` fail with EINVAL. It cannot fail on a socket that listens.
        let _ = rustix::net::shutdown(&*self.0, rustix::net::Shutdown::Both);
    }
}

/// Serves until the result is dropped. `respond` gets the path with its query.
pub(super) fn serve(
    listener: TcpListener,
    respond: impl Fn(&str) -> Response + Clone + Send + 'static,
) -> io::Result<Listening> {
    let listener = Arc::new(listener);
    let listening = Listening(listener.clone());
    let thread = || std::thread::Builder::new().name("http".to_owned());
    let accept = move || {
        let mut open = VecDeque::new();
        loop {
            let stream = match listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                Err(_) => {
                    // Most likely the process is out of files.
                    std::thread::sleep(ACCEPT_PAUSE);
                    continue;
                }
            };
            make_room(&mut open);
            let (connection, respond) =
                (Arc::new(Connection { stream, is_working: false.into() }), respond.clone());
            open.push_back(Arc::downgrade(&connection));
            // On any failure, closing the connection is the only way to notify the client.
            let _ = thread().spawn(move || handle_connection(&connection, respond));
        }
    };
    thread().spawn(accept).map(|_| listening)
}

/// Returns once a connection may be added.
fn make_room(open: &mut VecDeque<Weak<Connection>>) {
    loop {
        open.retain(|connection| connection.strong_count() > 0);
        if open.len() < CONNECTIONS_MAX {
            return;
        }
        // The newest are spared: they may not have been read yet.
        let mut older = open.iter().take(CONNECTIONS_MAX * 7 / 8).filter_map(Weak::upgrade);
        if let Some(idle) = older.find(|connection| !connection.is_working.load(Ordering::Relaxed)) {
            let _ = idle.stream.shutdown(Shutdown::Both);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn handle_connection(connection: &Connection, respond: impl Fn(&str) -> Response) -> io::Result<()> {
    let timed = || Timed { stream: &connection.stream, deadline: os::now() + CLIENT_TIMEOUT };
    let request = read_request(timed())?;
    let is_head = request.as_ref().is_ok_and(|request| request.is_head);
    connection.is_working.store(true, Ordering::Relaxed);
    let Response { status, content_type, body } =
        request.map_or_else(|refusal| refusal, |request| respond(&request.target));
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n{FIXED_HEADERS}\r\n",
        body.len()
    );
    let bytes = [head.as_bytes(), if is_head { &[] } else { &body }].concat();
    // Send as much as fits the socket buffer before the connection counts as idle.
    let flags = rustix::net::SendFlags::DONTWAIT | rustix::net::SendFlags::NOSIGNAL;
    let sent = rustix::net::send(&connection.stream, &bytes, flags).unwrap_or(0);
    connection.is_working.store(false, Ordering::Relaxed);
    let mut stream = timed();
    stream.write_all(&bytes[sent..])?;
    // Closing with unread input would reset the connection, and the client might lose the response.
    connection.stream.shutdown(Shutdown::Write)?;
    io::copy(&mut stream.take(HEAD_BYTES_MAX as u64), &mut io::sink()).map(drop)
}

struct Request {
    target: String,
    is_head: bool,
}

/// A request, or the response that refuses it.
fn read_request(mut stream: impl Read) -> io::Result<Result<Request, Response>> {
    let (mut bytes, mut len) = (vec![0; HEAD_BYTES_MAX], 0);
    while len < HEAD_BYTES_MAX {
        match stream.read(&mut bytes[len..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => len += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        }
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        return Ok(match (request.parse(&bytes[..len]), request.method, request.path) {
            (Ok(httparse::Status::Partial), ..) => continue,
            (Ok(_), Some(method @ ("GET" | "HEAD")), Some(target)) => {
                Ok(Request { target: target.to_owned(), is_head: method == "HEAD" })
            }
            (Ok(_), ..) => Err(Response::text("405 Method Not Allowed", "this port is read-only: use GET")),
            (Err(httparse::Error::TooManyHeaders), ..) => break,
            (Err(_), ..) => Err(Response::text(
                "400 Bad Request",
                "this is the metrics port of a logdrive node: it speaks plain HTTP",
            )),
        });
    }
    Ok(Err(Response::text("431 Request Header Fields Too Large", "the request's headers are too large")))
}

/// The body of a resource on another node. Tries every address of its name.
pub(super) fn get(address: &str, path: &str, timeout: Duration) -> io::Result<Vec<u8>> {
    let deadline = os::now() + timeout;
    let addresses: Vec<_> = address.to_socket_addrs()?.collect();
    let mut stream = Err(io::ErrorKind::AddrNotAvailable.into());
    for next in &addresses {
        stream = stream.or_else(|_| TcpStream::connect_timeout(next, timeout / addresses.len() as u32));
    }
    let mut stream = Timed { stream: &stream?, deadline };
    // HTTP/1.0, so that no proxy answers in chunks.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut bytes = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes)?;
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    match (response.parse(&bytes), response.code) {
        (Ok(httparse::Status::Complete(head)), Some(200)) => Ok(bytes[head..].to_vec()),
        (Ok(_), Some(503)) => Err(io::Error::other("it is starting")),
        (Ok(_), Some(code)) => Err(io::Error::other(format!("HTTP status {code}"))),
        _ => Err(io::Error::other("the response is not HTTP")),
    }
}

/// A stream with one deadline for all its reads and writes.
struct Timed<'a> {
    stream: &'a TcpStream,
    deadline: Instant,
}

impl Timed<'_> {
    fn run(&self, call: impl FnOnce(&TcpStream) -> io::Result<usize>) -> io::Result<usize> {
        let left =
            Some(self.deadline - os::now()).filter(|left| !left.is_zero()).ok_or(io::ErrorKind::TimedOut)?;
        self.stream.set_read_timeout(Some(left))?;
        self.stream.set_write_timeout(Some(left))?;
        call(self.stream).map_err(|error| {
            if error.kind() == io::ErrorKind::WouldBlock { io::ErrorKind::TimedOut.into() } else { error }
        })
    }
}

impl Read for Timed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.run(|mut stream| stream.read(buffer))
    }
}

impl Write for Timed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.run(|mut stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
