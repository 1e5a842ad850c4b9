//! A store for each group, on real nodes.
#![allow(clippy::disallowed_methods, reason = "deadlines are real time")]

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive::api::{
    ApplyEntry, DiskResult, GroupOperation, GroupStore, PerGroupStore, ReadPolicy, RecordWrite, Stamp,
};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress};
use logdrive::{GroupId, NodeId};

use crate::engine_client::operate;

const PARENT: GroupId = GroupId(100);
const CHILD: GroupId = GroupId(101);

/// A range of letters in one file. A command adds a letter, and a read lists the group that has the given one.
struct Letters {
    file: PathBuf,
    state: State,
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct State {
    letters: Vec<u8>,
    /// The first letter that has moved, and its group.
    moved: Option<(u8, u64)>,
    records: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Letters {
    fn open(dir: &Path) -> DiskResult<Letters> {
        let file = dir.join("letters");
        let state =
            if fs::exists(&file)? { serde_json::from_slice(&fs::read(&file)?)? } else { State::default() };
        Ok(Letters { file, state })
    }
}

impl GroupStore for Letters {
    const USES_TIME: bool = true;
    const SPLITS: bool = true;
    const MERGES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, stamp: Stamp, _reply: &mut Vec<u8>) -> DiskResult<()> {
        assert!(stamp.term.0 > 0 && stamp.time > 0);
        self.state.letters.extend(entry.payload);
        Ok(())
    }
    fn commit(&mut self, records: &[RecordWrite]) -> DiskResult<()> {
        let mut all =
            BTreeMap::from_iter(self.state.records.drain(..).map(|(key, value)| (key, Some(value))));
        all.extend(records.iter().cloned());
        self.state.records = all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        Ok(fs::write(&self.file, serde_json::to_vec(&self.state)?)?)
    }
    fn records(&self) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        Ok(self.state.records.clone())
    }
    fn query(&self, _request: &[u8], _time: u64, reply: &mut Vec<u8>) -> DiskResult<()> {
        reply.extend(&self.state.letters);
        Ok(())
    }
    fn checkpoint(&self, dir: &Path) -> DiskResult<()> {
        Ok(fs::copy(&self.file, dir.join("letters")).map(drop)?)
    }
    fn become_child(&mut self, argument: &[u8]) -> DiskResult<()> {
        self.state.letters.retain(|letter| *letter >= argument[0]);
        Ok(())
    }
    fn split(&mut self, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        self.state.letters.retain(|letter| *letter < argument[0]);
        self.state.moved = Some((argument[0], child.0));
        Ok(())
    }
    fn accepts_merge(&self, _right: &Letters) -> bool {
        self.state.moved.is_some()
    }
    fn merge(&mut self, right: &Letters, _shift_ms: i64) -> DiskResult<()> {
        self.state.letters.extend(&right.state.letters);
        self.state.moved = right.state.moved;
        Ok(())
    }
    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.state.moved.filter(|(first, _)| payload[0] >= *first).map(|(_, child)| GroupId(child))
    }
    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.entry_moved(request)
    }
}

/// Nodes 1 and 2, with as many cores as their id. After a restart, they have four and three.
fn start(dir: &Path, listeners: &[Arc<TcpListener>; 2], bootstrap: bool) -> [Engine; 2] {
    let address = |id: u16| listeners[usize::from(id) - 1].local_addr().unwrap();
    let peer = |id| PeerAddress {
        node: NodeId(u32::from(id)),
        peer: address(id).to_string(),
        client: String::new(),
    };
    [1, 2].map(|id| {
        let log = dir.join(format!("log-{id}"));
        let mut settings = NodeSettings::new(1, peer(id).node, log, address(id), vec![peer(1), peer(2)], 2);
        settings.listener = Some(Arc::clone(&listeners[usize::from(id) - 1]));
        (settings.bootstrap, settings.cores) = (bootstrap, if bootstrap { id } else { 5 - id });
        (settings.core.wal.segment_bytes, settings.core.wal.budget_bytes) = (4 << 20, 64 << 20);
        let machine = PerGroupStore::new(dir.join(format!("stores-{id}")), Letters::open);
        Engine::start_on_disk(settings, None, machine, Vec::new()).unwrap()
    })
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(120)
}

#[test]
#[ignore = "long"]
fn split_group_moves_restarts_and_merges() {
    let dir = tempfile::tempdir().unwrap();
    let listeners = [(); 2].map(|()| Arc::new(TcpListener::bind("127.0.0.1:0").unwrap()));
    let nodes = start(dir.path(), &listeners, true);
    let client = nodes[0].client(PARENT);
    let write = |letter: &str| block_on(client.propose_by(letter.into(), deadline())).unwrap().group;

    // A configured group needs both nodes, so they are in contact after this.
    block_on(nodes[0].client(GroupId(1)).propose_by(b"a".into(), deadline())).unwrap();
    operate(&client, GroupOperation::Create { voters: vec![NodeId(1)] });
    assert_eq!(["a", "x"].map(write), [PARENT; 2]);
    operate(&client, GroupOperation::Split { child: CHILD, argument: b"m".into() });
    assert_eq!(["b", "y"].map(write), [PARENT, CHILD]);
    operate(&client.for_group(CHILD), GroupOperation::Move { voters: vec![NodeId(2)] });
    assert_eq!(write("z"), CHILD);
    for node in nodes {
        node.shutdown().unwrap();
    }

    let nodes = start(dir.path(), &listeners, false);
    let client = nodes[1].client(PARENT);
    let read = |letter: &str| block_on(client.read_by(ReadPolicy::Linearizable, letter.into(), deadline()));
    assert_eq!(["a", "x"].map(|letter| read(letter).unwrap().reply), [&b"ab"[..], b"xyz"]);
    operate(&client, GroupOperation::Move { voters: vec![NodeId(2)] });
    operate(&client, GroupOperation::Merge { right: CHILD });
    assert_eq!(read("x").map(|answer| (answer.group, answer.reply)), Ok((PARENT, b"abxyz".to_vec())));
}
