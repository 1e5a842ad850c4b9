//! An ordered map on key ranges, as a complete server. `docs/build/server.md` runs it.
//!
//! With `SHELF_PORT` set, it also answers the lines `put KEY VALUE` and `get KEY` on that port of 127.0.0.1, one client at a time.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{ApplyEntry, BadSnapshot, GroupState, KeyRange, PerGroup, ReadPolicy};
use logdrive_catalog::RangeClient;
use logdrive_server::{Node, Server};

fn main() -> ExitCode {
    server().run()
}

pub(crate) fn server() -> Server {
    Server::with_machine(|_| PerGroup::<Shelf>::default()).on_start(listen)
}

/// One range. An entry is a key, a space and the value. A query is a key.
#[derive(Default)]
pub(crate) struct Shelf {
    range: KeyRange,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

fn key_and_value(entry: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = entry.splitn(2, |byte| *byte == b' ');
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

impl GroupState for Shelf {
    const SPLITS: bool = true;
    const MERGES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, _reply: &mut Vec<u8>) {
        let (key, value) = key_and_value(entry.payload);
        self.rows.insert(key.to_vec(), value.to_vec());
    }

    fn query(&self, key: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.rows.get(key).into_iter().flatten());
    }

    fn save(&self, out: &mut Vec<u8>) {
        self.range.save(out);
        out.extend(serde_json::to_vec(&Vec::from_iter(&self.rows)).expect("bytes always serialize"));
    }

    fn load(bytes: &[u8]) -> Result<Shelf, BadSnapshot> {
        let (range, rows) = KeyRange::load(bytes)?;
        let rows: Vec<(Vec<u8>, Vec<u8>)> =
            serde_json::from_slice(rows).map_err(|_| BadSnapshot::Truncated { bytes: bytes.len() as u64 })?;
        Ok(Shelf { range, rows: rows.into_iter().collect() })
    }

    fn key_range(&self) -> Option<&KeyRange> {
        Some(&self.range)
    }

    fn split_key(&self) -> Option<Vec<u8>> {
        self.rows.keys().nth(self.rows.len() / 2).cloned()
    }

    fn accepts_split(&self, key: &[u8]) -> bool {
        self.range.accepts_split(key)
    }

    fn split(&mut self, child: GroupId, key: &[u8]) -> Option<Shelf> {
        Some(Shelf { range: self.range.split(child, key), rows: self.rows.split_off(key) })
    }

    fn accepts_merge(&self, upper: &Shelf) -> bool {
        self.range.accepts_merge(&upper.range)
    }

    fn merge(&mut self, mut upper: Shelf, _: i64) {
        self.rows.append(&mut upper.rows);
        self.range.merge(upper.range);
    }

    fn entry_moved(&self, entry: &[u8]) -> Option<GroupId> {
        self.range.moved(key_and_value(entry).0)
    }

    fn query_moved(&self, key: &[u8]) -> Option<GroupId> {
        self.range.moved(key)
    }
}

fn listen(node: &Node) -> Result<(), Box<dyn Error + Send + Sync>> {
    let Ok(port) = std::env::var("SHELF_PORT") else { return Ok(()) };
    let listener = TcpListener::bind(("127.0.0.1", port.parse()?))?;
    let ranges = node.catalog().client(node.engine().client(GroupId(1)))?;
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| _ = answer(&ranges, &stream)));
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "a client's deadline is in real time")]
fn answer(ranges: &RangeClient, mut stream: &TcpStream) -> std::io::Result<()> {
    for line in BufReader::new(stream.take(1 << 20)).lines() {
        let (line, deadline) = (line?, Instant::now() + Duration::from_secs(3));
        let (verb, rest) = key_and_value(line.as_bytes());
        let client = ranges.for_key(key_and_value(rest).0);
        let answer = match verb {
            b"put" => block_on(client.propose_once_by(rest.to_vec(), deadline)),
            _ => block_on(client.read_by(ReadPolicy::Linearizable, rest.to_vec(), deadline)),
        };
        match answer {
            Ok(answer) => writeln!(stream, "ok {}", answer.reply.escape_ascii())?,
            Err(error) => writeln!(stream, "error {error}")?,
        }
    }
    Ok(())
}
