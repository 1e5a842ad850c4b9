//! A node: an engine, and the requests that it takes.

use futures_lite::future::{block_on, poll_once};
use logdrive::api::{Error, PerGroup, ReadPolicy, Retry};
use logdrive::runtime::{Engine, PeerAddress};
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::launcher::this_node;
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

pub(crate) fn run() -> std::io::Result<()> {
    let (mut settings, (), requests) = this_node()?;
    let (id, all) = (settings.node.0, settings.nodes.clone());
    settings.nodes.retain(|other| other.node.0 <= FOUNDERS || other.node.0 == id);
    let is_new = !settings.dir.exists();
    (settings.bootstrap, settings.join) = (is_new && id <= FOUNDERS, is_new && id > FOUNDERS);
    (settings.core.wal.segment_bytes, settings.core.wal.budget_bytes) = (8 << 20, 256 << 20);
    let engine = Engine::start_with_options(settings, |_| PerGroup::<Range>::default(), Default::default())
        .expect("the node starts");
    requests.serve(|request| match execute(&engine, &all, request) {
        Ok(reply) => Response::Done(reply),
        Err(error @ (Error::NoSuchGroup | Error::NoSuchNode { .. } | Error::NeedsLevel { .. })) => {
            Response::Retry(error.to_string())
        }
        Err(error) if error.retry() == Retry::Never => Response::Failed(error.to_string()),
        Err(error) => Response::Retry(error.to_string()),
    })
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
