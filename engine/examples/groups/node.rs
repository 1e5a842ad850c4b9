//! A node: an engine that takes requests as lines of JSON on a Unix socket.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;

use futures_lite::future::{block_on, poll_once};
use logdrive::api::{Error, PerGroup, ReadPolicy, Retry};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress};
use logdrive_shard::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use crate::range::Range;

/// The nodes up to this one found the cluster. The others join it.
pub(crate) const FOUNDERS: u32 = 3;

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Request {
    Create(std::ops::Range<u64>, Vec<u32>),
    Move(u64, Vec<u32>),
    Split {
        group: u64,
        child: u64,
        key: u8,
    },
    Remove(u64),
    Write {
        group: u64,
        key: u8,
        value: u8,
    },
    Read {
        group: u64,
        key: u8,
    },
    AddNode(u32),
    Drain(bool),
    List,
    /// Prints what the node knows about a group.
    Explain(u64),
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Response {
    Done(Vec<u64>),
    Retry(String),
    Failed(String),
}

/// `arguments` are the directory and the addresses of all nodes. Standard input is the socket that peers connect to.
pub(crate) fn run(id: u32, arguments: &[String]) {
    let dir = Path::new(&arguments[0]);
    let address = |(id, peer): (u32, &String)| PeerAddress {
        node: NodeId(id),
        peer: peer.clone(),
        client: String::new(),
    };
    let all: Vec<PeerAddress> = (1..).zip(&arguments[1..]).map(address).collect();
    let listed = all.iter().filter(|other| other.node.0 <= FOUNDERS || other.node.0 == id).cloned().collect();
    let listener =
        TcpListener::from(std::io::stdin().as_fd().try_clone_to_owned().expect("standard input is open"));
    let listen = listener.local_addr().expect("standard input is a socket");
    let mut settings = NodeSettings::new(1, NodeId(id), dir.join(format!("node-{id}")), listen, listed, 1);
    let is_new = !settings.dir.exists();
    (settings.bootstrap, settings.join) = (is_new && id <= FOUNDERS, is_new && id > FOUNDERS);
    settings.listener = Some(Arc::new(listener));
    (settings.core.wal.segment_bytes, settings.core.wal.budget_bytes) = (8 << 20, 256 << 20);
    let engine = Engine::start_with_options(settings, |_| PerGroup::<Range>::default(), Default::default())
        .expect("the node starts");
    let requests = UnixListener::bind(dir.join(format!("socket-{id}"))).expect("the socket is new");
    std::thread::scope(|scope| {
        for stream in requests.incoming().flatten() {
            scope.spawn(|| serve(&engine, &all, stream));
        }
    });
}

fn serve(engine: &Engine, all: &[PeerAddress], stream: UnixStream) -> std::io::Result<()> {
    for line in BufReader::new(&stream).lines() {
        let response = match execute(engine, all, serde_json::from_str(&line?)?) {
            Ok(reply) => Response::Done(reply),
            Err(error @ (Error::NoSuchGroup | Error::NoSuchNode { .. } | Error::NeedsLevel { .. })) => {
                Response::Retry(error.to_string())
            }
            Err(error) if error.retry() == Retry::Never => Response::Failed(error.to_string()),
            Err(error) => Response::Retry(error.to_string()),
        };
        (&stream).write_all((serde_json::to_string(&response)? + "\n").as_bytes())?;
    }
    Ok(())
}

fn execute(engine: &Engine, all: &[PeerAddress], request: Request) -> Result<Vec<u64>, Error> {
    let nodes = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    match request {
        Request::Create(groups, voters) => {
            // The first poll sends a request, so these all run at once.
            let calls = groups.map(|group| Box::pin(engine.create_group(GroupId(group), &nodes(&voters))));
            for (early, call) in
                calls.map(|mut call| (block_on(poll_once(&mut call)), call)).collect::<Vec<_>>()
            {
                early.unwrap_or_else(|| block_on(call))?;
            }
        }
        Request::Move(group, voters) => block_on(engine.move_group(GroupId(group), &nodes(&voters)))?,
        Request::Split { group, child, key } => {
            block_on(engine.split_group(GroupId(group), GroupId(child), &[key]))?
        }
        Request::Remove(group) => block_on(engine.remove_group(GroupId(group)))?,
        Request::Write { group, key, value } => {
            _ = block_on(engine.group(GroupId(group))?.propose(vec![key, value]))?
        }
        Request::Read { group, key } => {
            let value = block_on(engine.group(GroupId(group))?.read(ReadPolicy::Linearizable, vec![key]))?;
            return Ok(value.into_iter().map(u64::from).collect());
        }
        Request::AddNode(id) => engine.add_node(all[id as usize - 1].clone()).expect("the address is valid"),
        Request::Drain(draining) => engine.drain(draining),
        Request::Explain(group) => {
            if let Ok(status) = engine.group(GroupId(group)).and_then(|group| block_on(group.status())) {
                eprintln!("  preferred leader {}, {:?}", status.preferred_leader, status.raft);
                for (nanos, entry) in status.history {
                    eprintln!(
                        "    {} ms ago, term {}: {} x {:?}",
                        nanos / 1_000_000,
                        entry.term,
                        entry.count,
                        entry.event
                    );
                }
            }
        }
        Request::List => return Ok(engine.dynamic_groups().into_iter().map(|group| group.0).collect()),
    }
    Ok(Vec::new())
}
