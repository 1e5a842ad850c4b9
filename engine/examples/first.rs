//! The program from `docs/build/README.md`: a counter on one node, which keeps its log in `./data`.
#![allow(clippy::disallowed_methods, reason = "a deadline is real time")]

use logdrive::kv::{Command, KvMachine, Reply};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress};
use logdrive::{GroupId, NodeId};
use std::time::{Duration, Instant};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (cluster, node, address, groups) = (1, NodeId(1), "127.0.0.1:0", 16);
    let nodes = vec![PeerAddress { node, peer: address.into(), client: String::new() }];
    let mut settings = NodeSettings::new(cluster, node, "data", address.parse()?, nodes, groups);
    settings.bootstrap = !std::fs::exists("data")?; // With several nodes, make this an explicit flag.
    let engine = Engine::start_with_options(settings, |_core| KvMachine::new(), Default::default())?;

    let mut command = Vec::new();
    Command::Increment { key: b"starts", by: 1 }.encode(&mut command);
    let deadline = Instant::now() + Duration::from_secs(10);
    let answer = engine.client(GroupId(1)).propose_by(command, deadline).await?;
    println!("entry {}: {:?}", answer.index, Reply::decode(&answer.reply)?);
    Ok(engine.shutdown()?)
}
