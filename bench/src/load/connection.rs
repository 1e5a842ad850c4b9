//! One pipelined, non-blocking connection of a generator.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use rustix::event::{PollFd, PollFlags};
use rustls::ClientConnection;
use socket2::{Domain, Socket, Type};

use super::request::LoadRequest;
use super::resp;

pub(super) struct PipelinedConnection {
    stream: TcpStream,
    tls: Option<ClientConnection>,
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
        tls: Option<ClientConnection>,
        setup: &[Vec<String>],
        now: u64,
    ) -> io::Result<PipelinedConnection> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        socket.set_tcp_nodelay(true)?;
        // A failure shows at the first read or write.
        let _ = socket.connect(&address.into());
        let mut connection = PipelinedConnection {
            stream: socket.into(),
            tls,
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
        match &mut self.tls {
            None if self.output.is_empty() => return Ok(()),
            None => {
                self.written += unless_blocked(self.stream.write(&self.output[self.written..]))?.unwrap_or(0)
            }
            Some(tls) => loop {
                self.written += tls.writer().write(&self.output[self.written..])?;
                if !tls.wants_write() || unless_blocked(tls.write_tls(&mut self.stream))?.is_none() {
                    break;
                }
            },
        }
        if self.written >= self.output.len() / 2 {
            self.output.drain(..self.written);
            self.dropped += std::mem::take(&mut self.written) as u64;
        }
        Ok(())
    }

    /// Appends what has arrived to `input`.
    pub(super) fn fill(&mut self, scratch: &mut [u8], now: u64) -> io::Result<()> {
        let Some(read) = unless_blocked(self.stream.read(scratch))? else { return Ok(()) };
        if read == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.silent_since = now;
        let mut records = &scratch[..read];
        let Some(tls) = &mut self.tls else {
            self.input.extend_from_slice(records);
            return Ok(());
        };
        while !records.is_empty() && tls.read_tls(&mut records)? > 0 {
            tls.process_new_packets().map_err(io::Error::other)?;
            unless_blocked(tls.reader().read_to_end(&mut self.input))?;
        }
        Ok(())
    }

    pub(super) fn interest(&self) -> PollFd<'_> {
        let has_output = self.tls.as_ref().map_or(!self.output.is_empty(), |tls| tls.wants_write());
        PollFd::new(&self.stream, if has_output { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN })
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
        let mut connection = PipelinedConnection::open(listener.local_addr().unwrap(), None, &[], 0).unwrap();
        let mut server = listener.accept().unwrap().0;
        let (words, mut command) = ([vec![b'x'; 1 << 20]], Vec::new());
        resp::put_command(&mut command, &words);
        for key in 0..REQUESTS {
            let request = LoadRequest::new(Operation::Read, key, 0, 0);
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
