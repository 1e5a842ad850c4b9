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
    /// Written bytes that have left `output`.
    dropped: u64,
    pub(super) input: Vec<u8>,
    /// Requests awaiting replies, in order, each with the position of its first byte in the stream; `None` is a setup command.
    pub(super) waiting: VecDeque<(u64, Option<LoadRequest>)>,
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
            dropped: 0,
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
        self.waiting.push_back((self.dropped + self.output.len() as u64, request));
        resp::put_command(&mut self.output, words);
    }

    /// Takes back the requests of which no byte has been written, in order. They cannot have run.
    pub(super) fn withdraw_unsent(&mut self) -> Vec<LoadRequest> {
        let sent = self.waiting.partition_point(|(start, _)| *start < self.dropped + self.written as u64);
        if let Some((start, _)) = self.waiting.get(sent) {
            self.output.truncate((start - self.dropped) as usize);
        }
        self.waiting.drain(sent..).filter_map(|(_, request)| request).collect()
    }

    /// Writes as much as the socket takes.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        self.written += unless_blocked(self.stream.write(&self.output[self.written..]))?.unwrap_or(0);
        if self.written >= self.output.len() / 2 {
            self.output.drain(..self.written);
            self.dropped += std::mem::take(&mut self.written) as u64;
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

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener};

    use super::super::request::Operation;
    use super::*;

    #[test]
    fn withdrawn_requests_never_reach_server() {
        const REQUESTS: u64 = 64;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut connection = PipelinedConnection::open(listener.local_addr().unwrap(), &[], 0).unwrap();
        let mut server = listener.accept().unwrap().0;
        let (words, mut command) = ([vec![b'x'; 1 << 20]], Vec::new());
        resp::put_command(&mut command, &words);
        for key in 0..REQUESTS {
            let request = LoadRequest { kind: Operation::Read, key, due: 0, sent: 0, slot: 0, redirects: 0 };
            connection.push(&words, Some(request), 0);
            connection.flush().unwrap();
        }
        let withdrawn: Vec<u64> = connection.withdraw_unsent().iter().map(|request| request.key).collect();
        let sent = connection.waiting.len();
        assert!(sent > 0 && !withdrawn.is_empty());
        assert!(withdrawn.into_iter().eq(sent as u64..REQUESTS));
        let reader = std::thread::spawn(move || io::copy(&mut server, &mut io::sink()).unwrap());
        while !connection.output.is_empty() {
            connection.flush().unwrap();
        }
        connection.stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(reader.join().unwrap(), (sent * command.len()) as u64);
    }
}
