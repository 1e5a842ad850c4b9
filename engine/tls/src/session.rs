//! One TLS connection. The caller's thread does the I/O and the record encryption; a helper computes the handshake.

use std::fmt::Display;
use std::io::{self, BufRead, Write};

use futures_lite::{AsyncReadExt, AsyncWriteExt};
use logdrive_net::tls::{ByteStream, TlsSession};
use logdrive_shard::NodeId;
use rustls::{AlertDescription, Connection, Error, InvalidMessage};

use crate::credentials::{explain, nodes_named};
use crate::pool::Pool;

/// Bytes that the other side may send before the handshake is complete.
const HANDSHAKE_BYTES_MAX: usize = 32 << 10;
/// Bytes read for one step of the handshake.
const STEP_BYTES: usize = 4 << 10;
/// The plaintext of one full record.
const RECORD_BYTES: usize = 16 << 10;

/// An established connection. [`TlsSession`] has the methods that encrypt and decrypt.
#[derive(Debug)]
pub struct Session {
    connection: Box<Connection>,
    /// The nodes that the other side's certificate names.
    nodes: Vec<NodeId>,
    is_closed: bool,
}

impl Session {
    /// Whether the other side has announced the end of its data.
    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Appends the record that announces the end of our data.
    pub fn close(&mut self, records: &mut Vec<u8>) {
        self.connection.send_close_notify();
        self.take_records(records);
    }

    pub(crate) async fn establish(
        connection: Connection,
        pool: &Pool,
        stream: &mut dyn ByteStream,
        mut input: Vec<u8>,
    ) -> io::Result<Session> {
        let mut session = Session { connection: Box::new(connection), nodes: Vec::new(), is_closed: false };
        let mut received = 0;
        loop {
            received += input.len();
            if received > HANDSHAKE_BYTES_MAX {
                return Err(refusal(format_args!(
                    "the handshake is longer than {HANDSHAKE_BYTES_MAX} bytes"
                )));
            }
            let step = move || (session.feed_all(&input), session);
            let (result, mut stepped) = pool.run(step).await?;
            let mut output = Vec::new();
            stepped.take_records(&mut output);
            // After a failure this is the alert that tells the other side why.
            result.and(stream.write_all(&output).await)?;
            session = stepped;
            if !session.connection.is_handshaking() {
                return Ok(session);
            }
            input = vec![0; STEP_BYTES];
            match stream.read(&mut input).await? {
                0 => {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "closed during the TLS handshake",
                    ));
                }
                count => input.truncate(count),
            }
        }
    }

    /// Refuses a certificate that names no node of `cluster`, even though a trusted authority signed it.
    pub(crate) fn identify_node(&mut self, cluster: u64) -> io::Result<()> {
        let certificate = self.connection.peer_certificates().and_then(<[_]>::first);
        self.nodes = certificate.map(|certificate| nodes_named(certificate, cluster)).unwrap_or_default();
        if self.nodes.is_empty() {
            return Err(refusal(format_args!(
                "the other side's certificate has no name of the form node-N.{cluster}.logdrive"
            )));
        }
        Ok(())
    }

    fn feed_all(&mut self, mut records: &[u8]) -> io::Result<()> {
        while !records.is_empty() && !self.is_closed {
            self.feed(&mut records)?;
        }
        Ok(())
    }

    /// Consumes some of `records`.
    fn feed(&mut self, records: &mut &[u8]) -> io::Result<()> {
        self.connection.read_tls(records)?;
        self.is_closed = self.connection.process_new_packets().map_err(tls_error)?.peer_has_closed();
        Ok(())
    }

    fn take_records(&mut self, records: &mut Vec<u8>) {
        while self.connection.wants_write() {
            self.connection.write_tls(records).expect("writing to a vector does not fail");
        }
    }
}

impl TlsSession for Session {
    fn is_node(&self, node: NodeId) -> bool {
        self.nodes.contains(&node)
    }

    fn encrypt(&mut self, plain: &[u8], records: &mut Vec<u8>) -> io::Result<()> {
        // Record by record, so that rustls's own buffer stays small and in the cache.
        for chunk in plain.chunks(RECORD_BYTES) {
            self.connection.writer().write_all(chunk)?;
            self.take_records(records);
        }
        Ok(())
    }

    fn decrypt(&mut self, mut records: &[u8], plain: &mut Vec<u8>) -> io::Result<()> {
        loop {
            let mut reader = self.connection.reader();
            while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                let count = chunk.len();
                plain.extend_from_slice(chunk);
                reader.consume(count);
            }
            if self.is_closed && !records.is_empty() {
                return Err(refusal("data follows the end of the connection"));
            }
            if records.is_empty() {
                return Ok(());
            }
            self.feed(&mut records)?;
        }
    }
}

pub(crate) fn refusal(reason: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS: {reason}"))
}

/// Explains the failures that operators meet. The text is the same for every retry, so it is logged once.
pub(crate) fn tls_error(error: Error) -> io::Error {
    match error {
        Error::InvalidCertificate(error) => {
            refusal(format_args!("the other side's certificate {}", explain(&error)))
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => refusal(
            "the other side says that this node's certificate has expired: renew it, or check the clocks",
        ),
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            refusal("the other side does not trust this node's authority: give both the same CA file")
        }
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => refusal(
            "the other side does not speak TLS: set tls to \"accept\" on all nodes before any dials with it",
        ),
        error => refusal(error),
    }
}
