//! Three nodes in one process, called from tokio. Node 1 writes through the loss of a leader, and node 2 follows the changes.

use std::error::Error;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use logdrive::api::{Change, TimingPreset};
use logdrive::kv::{Command, KvMachine, Reply};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress};
use logdrive::{GroupId, LogIndex, NodeId};

const GROUP: GroupId = GroupId(3);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir_in(".")?;
    let mut nodes = start_cluster(dir.path())?;
    let client = nodes[0].client(GROUP);
    let mut changes = nodes[1].group(GROUP)?.changes(LogIndex(1));

    if let Err(error) = client.transfer_leadership_by(NodeId(3), deadline()).await {
        println!("node 3 does not lead: {error}");
    }

    let mut increment = Vec::new();
    Command::Increment { key: b"visits", by: 1 }.encode(&mut increment);
    let mut session = client.open_session_by(deadline()).await?;
    for count in 1..=4 {
        if count == 3 {
            println!("node 3 crashes");
            nodes.pop();
        }
        let call = session.next_call().ok_or("too many unanswered commands")?;
        let answer = client.propose_in_session_by(call, increment.clone(), deadline()).await?;
        session.answered(call);
        assert_eq!(Reply::decode(&answer.reply)?, Reply::Integer(count));
        println!("node {} counted visit {count} at index {}", answer.node, answer.index);

        if let Change::Write { index, .. } = changes.recv().await? {
            assert_eq!(index, answer.index);
            println!("node 2 saw index {index}");
        }
    }
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "deadlines are real time")]
fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

fn start_cluster(dir: &Path) -> Result<Vec<Engine>, Box<dyn Error>> {
    let (mut listeners, mut peers) = (Vec::new(), Vec::new());
    for node in [1, 2, 3].map(NodeId) {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        peers.push(PeerAddress { node, peer: listener.local_addr()?.to_string(), client: String::new() });
        listeners.push((node, listener));
    }
    let mut nodes = Vec::new();
    for (node, listener) in listeners {
        let dir = dir.join(node.to_string());
        let mut settings = NodeSettings::new(1, node, dir, listener.local_addr()?, peers.clone(), 3);
        settings.listener = Some(Arc::new(listener));
        settings.bootstrap = true;
        (settings.core.wal.segment_bytes, settings.core.wal.budget_bytes) = (4 << 20, 64 << 20);
        TimingPreset::Lan.apply_to(&mut settings.core.shard);
        nodes.push(Engine::start_with_options(settings, |_| KvMachine::new(), Default::default())?);
    }
    Ok(nodes)
}
