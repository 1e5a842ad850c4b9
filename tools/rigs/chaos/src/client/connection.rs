//! One connection, in RESP2.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use logdrive_testkit_processes::commands::Command;

use crate::report::now;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Nil,
    Integer(i64),
    /// A simple or a bulk string.
    Text(String),
    Error(String),
    Array(Vec<Reply>),
}

impl Reply {
    /// An integer, or a string that holds one.
    pub(crate) fn number(&self) -> Option<i64> {
        match self {
            Reply::Integer(number) => Some(*number),
            Reply::Text(text) => text.parse().ok(),
            _ => None,
        }
    }

    /// The elements of an array. Any other reply has none.
    pub(crate) fn items(&self) -> &[Reply] {
        if let Reply::Array(items) = self { items } else { &[] }
    }

    /// An array of numbers.
    pub(crate) fn numbers(&self) -> Option<Vec<i64>> {
        let Reply::Array(items) = self else { return None };
        items.iter().map(Reply::number).collect()
    }
}

pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) fn open(address: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_nodelay(true)?;
        Ok(Connection(BufReader::new(stream)))
    }

    /// Whether the node has closed this idle connection. A request on it would have an unknown outcome for no reason.
    pub(crate) fn is_closed(&self) -> bool {
        let flags = rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT;
        rustix::net::recv(self.0.get_ref(), &mut [0u8; 1], flags).err() != Some(rustix::io::Errno::AGAIN)
    }

    /// Sends a pipeline. If an error cuts the replies short, it comes with them, and the connection is useless.
    pub(crate) fn exchange(
        &mut self,
        commands: &[Command],
        deadline: u64,
    ) -> (Vec<Reply>, Option<io::Error>) {
        let mut replies = Vec::new();
        let result = self.send(commands, deadline).and_then(|()| {
            commands.iter().try_for_each(|_| {
                self.0.get_ref().set_read_timeout(Some(time_until(deadline)))?;
                self.read().map(|reply| replies.push(reply))
            })
        });
        (replies, result.err())
    }

    fn send(&mut self, commands: &[Command], deadline: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        for command in commands {
            write!(bytes, "*{}\r\n", command.len())?;
            command.iter().try_for_each(|word| write!(bytes, "${}\r\n{word}\r\n", word.len()))?;
        }
        self.0.get_ref().set_write_timeout(Some(time_until(deadline)))?;
        self.0.get_mut().write_all(&bytes)
    }

    fn read(&mut self) -> io::Result<Reply> {
        let mut line = Vec::new();
        self.0.read_until(b'\n', &mut line)?;
        let [kind, rest @ .., b'\r', b'\n'] = &line[..] else { return Err(ErrorKind::UnexpectedEof.into()) };
        let text = String::from_utf8_lossy(rest).into_owned();
        Ok(match (kind, text.parse::<i64>()) {
            (b'+', _) => Reply::Text(text),
            (b'-', _) => Reply::Error(text),
            (b':', Ok(number)) => Reply::Integer(number),
            (b'$' | b'*', Ok(-1)) => Reply::Nil,
            (b'*', Ok(count @ 0..)) => {
                Reply::Array((0..count).map(|_| self.read()).collect::<io::Result<_>>()?)
            }
            (b'$', Ok(length @ 0..=0x400_0000)) => {
                let mut bytes = vec![0; length as usize + 2];
                self.0.read_exact(&mut bytes)?;
                Reply::Text(String::from_utf8_lossy(&bytes[..length as usize]).into_owned())
            }
            _ => {
                return Err(io::Error::new(
                    ErrorKind::InvalidData,
                    format!("not RESP2: {}", line.escape_ascii()),
                ));
            }
        })
    }
}

fn time_until(deadline: u64) -> Duration {
    Duration::from_nanos(deadline.saturating_sub(now()).max(1_000_000))
}
