//! A node that serves replicated SQLite databases over HTTP, one per Raft group. `README.md` shows how to use it.
#![allow(clippy::disallowed_methods, reason = "deadlines are real time")]

mod database;
mod sandbox;

use std::io::Read;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use futures_lite::future::block_on;
use logdrive::api::{DiskResult, Error, GroupOperation, PerGroupStore, ReadPolicy};
use logdrive::maintenance::{BackupError, backup};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress, restore};
use logdrive::{GroupId, LogIndex, NodeId};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tiny_http::{Method, Request, Response, Server};

const HTTP_THREADS: usize = 32;
const BODY_BYTES_MAX: u64 = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Parser)]
struct Options {
    /// This node's id.
    #[arg(long)]
    node: u32,
    /// All nodes and their peer addresses, as ID=IP:PORT,...
    #[arg(long, required = true, value_delimiter = ',', value_parser = parse_peer)]
    peers: Vec<PeerAddress>,
    /// The address for clients.
    #[arg(long)]
    http: SocketAddr,
    /// The data directory.
    #[arg(long)]
    dir: PathBuf,
    /// The cluster's id. A restore needs a new one.
    #[arg(long, default_value_t = 1)]
    cluster: u64,
    /// The number of databases that the cluster starts with.
    #[arg(long, default_value_t = 1000)]
    databases: u64,
    /// The directory for backups.
    #[arg(long, default_value = "backups")]
    backups: PathBuf,
    /// First start: found a new cluster.
    #[arg(long, group = "start")]
    bootstrap: bool,
    /// First start: join a running cluster.
    #[arg(long, group = "start")]
    join: bool,
    /// First start: found a new cluster from the newest backup.
    #[arg(long, group = "start")]
    restore: bool,
}

fn main() -> DiskResult<()> {
    // SAFETY: there is no other thread yet.
    unsafe { sandbox::install() };
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    // Each database keeps two files open.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;

    let options = Options::parse();
    let engine = start(&options)?;
    let server = Server::http(options.http)?;
    println!("ready: {}", server.server_addr());
    std::thread::scope(|scope| {
        for _ in 0..HTTP_THREADS {
            scope.spawn(|| server.incoming_requests().for_each(|request| serve(&engine, &options, request)));
        }
    });
    Ok(())
}

fn start(options: &Options) -> DiskResult<Engine> {
    let Options { cluster, databases, dir, peers, .. } = options;
    let node = NodeId(options.node);
    let listen =
        peers.iter().find(|peer| peer.node == node).ok_or("--peers lacks this node")?.peer.parse()?;
    let mut settings = NodeSettings::new(*cluster, node, dir.join("log"), listen, peers.clone(), *databases);
    (settings.bootstrap, settings.join) = (options.bootstrap, options.join);
    (settings.core.wal.segment_bytes, settings.core.wal.budget_bytes) = (16 << 20, 1 << 30);
    if options.restore {
        restore(&settings, &options.backups, &Default::default(), &mut |_, _| {})?;
    }
    let machine = PerGroupStore::new(dir.join("databases"), database::Database::open);
    Ok(Engine::start_on_disk(settings, None, machine, Vec::new())?)
}

fn serve(engine: &Engine, options: &Options, mut request: Request) {
    let (status, body) = match route(engine, options, &mut request) {
        Ok(reply) => (if reply.starts_with(br#"{"error""#) { 400 } else { 200 }, reply),
        Err(error) => {
            let status = match error.downcast_ref() {
                Some(Error::Indeterminate) => 504,
                Some(Error::NoSuchGroup) => 404,
                Some(_) => 503,
                None if error.is::<BackupError>() => 503,
                None => 400,
            };
            (status, json!({ "error": error.to_string() }).to_string().into())
        }
    };
    // The client may have left.
    let _ = request.respond(Response::from_data(body).with_status_code(status));
}

fn route(engine: &Engine, options: &Options, request: &mut Request) -> DiskResult<Vec<u8>> {
    let mut body = String::new();
    if request.as_reader().take(BODY_BYTES_MAX + 1).read_to_string(&mut body)? as u64 > BODY_BYTES_MAX {
        return Err("the request is too large".into());
    }
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let client = |id: &str| id.parse().map(|id| engine.client(GroupId(id)));
    let voters = || body.split(',').map(|id| id.trim().parse().map(NodeId)).collect::<Result<_, _>>();
    let read = |id, policy| Ok(block_on(client(id)?.read_by(policy, body.clone().into(), deadline))?.reply);
    let operate = |id, operation| DiskResult::Ok(block_on(client(id)?.operate_by(operation, deadline))?);
    match request.url().split('/').skip(1).collect::<Vec<_>>()[..] {
        _ if *request.method() != Method::Post => return Err("use POST".into()),
        [id, "execute"] => return Ok(block_on(client(id)?.propose_by(body.into(), deadline))?.reply),
        [id, "query"] => return read(id, ReadPolicy::Linearizable),
        [id, "query-local"] => {
            return read(id, ReadPolicy::Local { min_index: LogIndex(0), max_wait: REQUEST_TIMEOUT });
        }
        [id, "create"] => operate(id, GroupOperation::Create { voters: voters()? })?,
        [id, "move"] => operate(id, GroupOperation::Move { voters: voters()? })?,
        ["nodes"] => engine.add_node(parse_peer(&body)?)?,
        ["backup"] => {
            let (mut transport, go_on) = (engine.transport(), ControlFlow::Continue(()));
            backup(&mut transport, &options.backups, &Default::default(), &mut |_| go_on)?;
        }
        _ => return Err("unknown path".into()),
    }
    Ok(b"{}".into())
}

fn parse_peer(text: &str) -> DiskResult<PeerAddress> {
    let (node, peer) = text.split_once('=').ok_or("expected ID=IP:PORT")?;
    Ok(PeerAddress { node: NodeId(node.parse()?), peer: peer.into(), client: String::new() })
}
