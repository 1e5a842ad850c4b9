//! An ordered store on disk: three nodes, fjall for storage, tokio for the caller, and one group per key range.
//!
//!     cargo run --release --example range_store

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable};
use logdrive::api::{ApplyEntry, DiskMachine, DiskResult, ReadPolicy, RecordWrite, Replies, SnapshotStream};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress};
use logdrive::{GroupId, NodeId};

/// An entry is a row, `key=value`. A query is a prefix of keys, and its reply is their rows.
struct RangeStore {
    db: Database,
    rows: Keyspace,
    records: Keyspace,
}

struct Range {
    prefix: [u8; 8],
    staged: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Range {
    fn put(&mut self, row: &[u8]) -> Option<()> {
        let key = &row[..row.iter().take(1024).position(|byte| *byte == b'=')?];
        self.staged.insert([&self.prefix, key].concat(), row.to_vec());
        Some(())
    }
}

impl DiskMachine for RangeStore {
    type Group = Range;

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let pairs = self.records.prefix(prefix).map(|pair| pair.into_inner());
        pairs.map(|pair| Ok(pair.map(|(key, value)| (key.to_vec(), value.to_vec()))?)).collect()
    }

    fn open(&self, group: GroupId) -> DiskResult<Range> {
        Ok(Range { prefix: group.0.to_be_bytes(), staged: BTreeMap::new() })
    }

    fn apply(&self, range: &mut Range, entries: &[ApplyEntry<'_>], replies: &mut Replies) -> DiskResult<()> {
        for entry in entries {
            replies.push(if range.put(entry.payload).is_some() { b"ok" } else { b"invalid row" });
        }
        Ok(())
    }

    fn commit(&self, ranges: &mut [&mut Range], records: &[RecordWrite]) -> DiskResult<()> {
        let mut batch = self.db.batch();
        for (key, row) in ranges.iter_mut().flat_map(|range| std::mem::take(&mut range.staged)) {
            batch.insert(&self.rows, key, row);
        }
        for (key, value) in records {
            match value {
                Some(value) => batch.insert(&self.records, key, value),
                None => batch.remove(&self.records, key),
            }
        }
        Ok(batch.commit()?)
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(self.db.persist(PersistMode::SyncAll)?)
    }

    fn query(&self, range: &Range, prefix: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        for pair in self.rows.prefix([&range.prefix, prefix].concat()).take(1000) {
            reply.extend(pair.value()?.iter().chain(b"\n"));
        }
        Ok(())
    }

    fn snapshot(&self, range: &Range) -> DiskResult<SnapshotStream> {
        // While this view lives, fjall keeps later writes in memory. For large groups, see `logdrive-store`.
        Ok(Box::new(self.db.snapshot().prefix(&self.rows, range.prefix).map(|pair| {
            let row = pair.value()?;
            Ok([&(row.len() as u32).to_le_bytes(), &row[..]].concat())
        })))
    }

    fn load(&self, range: &mut Range, bytes: &[u8]) -> DiskResult<usize> {
        let Some((len, rest)) = bytes.split_first_chunk() else { return Ok(0) };
        let Some(row) = rest.get(..u32::from_le_bytes(*len) as usize) else { return Ok(0) };
        range.put(row).ok_or("the snapshot has an invalid row")?;
        Ok(len.len() + row.len())
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        self.rows.prefix(group.0.to_be_bytes()).try_for_each(|pair| Ok(self.rows.remove(pair.key()?)?))
    }
}

#[tokio::main]
pub(crate) async fn main() -> DiskResult<()> {
    let dir = tempfile::Builder::new().prefix("ranges-").tempdir_in(".")?;
    let listeners: Vec<_> = (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    let (mut nodes, mut engines) = (Vec::new(), Vec::new());
    for (listener, node) in listeners.iter().zip((1..).map(NodeId)) {
        nodes.push(PeerAddress { node, peer: listener.local_addr()?.to_string(), client: String::new() });
    }
    for (listener, id) in listeners.into_iter().zip(1..) {
        let (data, listen) = (dir.path().join(format!("node-{id}")), listener.local_addr()?);
        let mut settings = NodeSettings::new(0x5707e, NodeId(id), data, listen, nodes.clone(), 2);
        (settings.listener, settings.bootstrap) = (Some(Arc::new(listener)), true);
        settings.core.wal.segment_bytes = 4 << 20;
        let db = Database::builder(dir.path().join(format!("store-{id}"))).open()?;
        let keyspace = |name| db.keyspace(name, KeyspaceCreateOptions::default);
        let store = RangeStore { rows: keyspace("rows")?, records: keyspace("records")?, db };
        engines.push(Engine::start_on_disk_with_options(settings, store, Default::default())?);
    }
    // Any node will do: its client finds the leader.
    let range_of = |key: &str| engines[0].client(GroupId(if key < "m" { 1 } else { 2 }));
    #[allow(clippy::disallowed_methods, reason = "a deadline is real time")]
    let deadline = Instant::now() + Duration::from_secs(60);
    for row in ["plum=3", "apple=1", "pear=2"] {
        // In a session, a write is retried through elections and still executes once.
        let range = range_of(row);
        let call = range.open_session_by(deadline).await?.next_call().ok_or("too many calls")?;
        let answer = range.propose_in_session_by(call, row.into(), deadline).await?;
        println!("{row} is entry {} of group {}", answer.index, answer.group);
    }
    let scan = range_of("p").read_by(ReadPolicy::Linearizable, "p".into(), deadline).await?;
    assert_eq!(String::from_utf8(scan.reply)?, "pear=2\nplum=3\n");
    Ok(engines.into_iter().try_for_each(Engine::shutdown)?)
}
