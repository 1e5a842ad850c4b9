//! One pipelined, non-blocking connection of a generator.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use rustix::event::{PollFd, PollFlags};
use socket2::{Domain, Socket, Type};

use super::request::LoadRequest;
use super::resp;

pub(super) struct PipelinedConnection {
    stream: TcpStream,
    output: Vec<u8>,
    /// Bytes of `output` already written to the socket.
    written: usize,
    /// Whether any bytes were written, in which case a request may have reached the server.
    pub(super) has_sent: bool,
    pub(super) input: Vec<u8>,
    /// Requests awaiting replies, in order; `None` is a setup command.
    pub(super) waiting: VecDeque<Option<LoadRequest>>,
    /// When bytes last arrived, or when the wait began.
    pub(super) silent_since: u64,
}

impl PipelinedConnection {
    /// Begins to connect. A node that is down must not hold up the requests for the others.
    pub(super) fn open(
        address: SocketAddr,
        setup: &[Vec<String>],
        now: u64,
    ) -> io::Result<PipelinedConnection> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        socket.set_tcp_nodelay(true)?;
        // A failure shows at the first read or write.
        let _ = socket.connect(&address.into());
        let mut connection = PipelinedConnection {
            stream: socket.into(),
            output: Vec::new(),
            written: 0,
            has_sent: false,
            input: Vec::new(),
            waiting: VecDeque::new(),
            silent_since: now,
        };
        setup.iter().for_each(|command| connection.push(command, None, now));
        Ok(connection)
    }

    pub(super) fn push(&mut self, words: &[impl AsRef<[u8]>], request: Option<LoadRequest>, now: u64) {
        if self.waiting.is_empty() {
            self.silent_since = now;
        }
        resp::put_command(&mut self.output, words);
        self.waiting.push_back(request);
    }

    /// Writes as much as the socket takes.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        self.written += unless_blocked(self.stream.write(&self.output[self.written..]))?.unwrap_or(0);
        self.has_sent |= self.written > 0;
        if self.written >= self.output.len() / 2 {
            self.output.drain(..self.written);
            self.written = 0;
        }
        Ok(())
    }

    /// Appends what has arrived to `input`.
    pub(super) fn fill(&mut self, scratch: &mut [u8], now: u64) -> io::Result<()> {
        match unless_blocked(self.stream.read(scratch))? {
            Some(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Some(read) => {
                self.input.extend_from_slice(&scratch[..read]);
                self.silent_since = now;
            }
            None => {}
        }
        Ok(())
    }

    pub(super) fn interest(&self) -> PollFd<'_> {
        let flags = if self.output.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
        PollFd::new(&self.stream, flags)
    }
}

fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        other => other.map(Some),
    }
}
