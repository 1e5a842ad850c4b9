//! Multi-Raft from openraft and raft-engine.
//!
//! Three nodes run in this process. Each has a `Raft` per group, one log with a writer thread, and a TCP connection to each peer.

mod log;
mod machine;
mod network;
mod server;
mod types;
mod wire;
mod writer;

use std::collections::BTreeSet;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Parser;
use futures_util::future::try_join_all;
use openraft::{Config, SnapshotPolicy};
use peer_common::log::LogOptions;
use peer_common::{
    Caller, Clients, Load, NODES, Outcome, StateOptions, Window, await_agreement, exit_on_error, finish,
    leader_of, run_tasks,
};
use tokio::runtime::{Builder, Handle};

use log::Log;
use machine::Machine;
use network::{Link, Network};
use server::Raft;
use types::{Value, lock};
use writer::Writer;

const ELECTION_MAX: Duration = Duration::from_secs(120);

/// Measures openraft on raft-engine, and prints one line of JSON.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    log: LogOptions,
    #[command(flatten)]
    state: StateOptions,
    /// Run all nodes on one tokio runtime with a thread per CPU, instead of each on a thread of its own.
    #[arg(long)]
    shared_runtime: bool,
    /// Wait for the reply to each append, instead of pipelining them.
    #[arg(long)]
    sequential: bool,
}

#[derive(Clone)]
struct Node {
    runtime: Handle,
    groups: Arc<[Raft]>,
    machines: Vec<Machine>,
    /// By peer.
    links: Arc<[Option<Arc<Link>>; NODES]>,
}

impl Caller for Node {
    async fn write(&self, group: usize, command: Bytes) -> Result<()> {
        match &self.links[leader_of(group)] {
            Some(link) => link.forward(group, Value(command)).await,
            None => Ok(self.groups[group].client_write(Value(command)).await.map(drop)?),
        }
    }
}

/// A node's connections: those on which it calls, by peer, and those on which it answers.
#[derive(Default)]
struct Connections {
    outgoing: [Option<TcpStream>; NODES],
    incoming: Vec<TcpStream>,
}

fn main() -> Result<()> {
    let options = Options::parse();
    // Each `Raft` reserves about 2 MiB for its queues and uses little of it. Huge pages would make all of it resident.
    rustix::thread::disable_transparent_huge_pages(true).context("cannot disable huge pages")?;
    let shared =
        options.shared_runtime.then(|| Builder::new_multi_thread().enable_all().build()).transpose()?;
    let mut nodes = Vec::new();
    for (id, connections) in connect().context("cannot connect over loopback")?.into_iter().enumerate() {
        let runtime = shared.as_ref().map_or_else(own_runtime, |shared| Ok(shared.handle().clone()))?;
        nodes.push(runtime.block_on(start(id, &options, connections))?);
    }
    for (id, node) in nodes.iter().enumerate() {
        let elections = try_join_all(node.groups.iter().skip(id).step_by(NODES).map(elect));
        node.runtime.block_on(elections).context("some groups elected no leader; try fewer --groups")?;
    }

    let (outcome, cpu) = match options.state.key_count {
        Some(key_count) => {
            let callers = nodes.iter().map(|node| (node.runtime.clone(), node.clone()));
            run_tasks(&options.load, key_count, callers.collect())?
        }
        None => run_on_leaders(&options.load, &nodes)?,
    };
    let digests = |id: usize| nodes[id].machines.iter().map(Machine::digest).collect();
    finish(&options.load, &outcome, Some(cpu), await_agreement(outcome.acknowledged(), digests))
}

/// Runs clients that write only to the groups that their node leads.
fn run_on_leaders(load: &Load, nodes: &[Node]) -> Result<(Outcome, Duration)> {
    let (window, mut shares) = (Window::open(load), Vec::new());
    for (id, node) in nodes.iter().enumerate() {
        let clients = Clients::new(load, id, window);
        let (count, clients) = (clients.count(), Arc::new(Mutex::new(clients)));
        let spawn = |_| node.runtime.spawn(write(Arc::clone(&node.groups), Arc::clone(&clients)));
        shares.push(((0..count).map(spawn).collect::<Vec<_>>(), clients));
    }
    let (cpu, mut outcome) = (window.watch(), Outcome::default());
    for (tasks, clients) in shares {
        nodes[0].runtime.block_on(try_join_all(tasks))?;
        outcome.add(&lock(&clients));
    }
    Ok((outcome, cpu))
}

fn config(options: &Options) -> Result<Config> {
    let config = Config {
        // The timing of the raft-rs rival. The default of 50 ms would spend much of the CPU time on heartbeats.
        heartbeat_interval: 2_000,
        election_timeout_min: 10_000,
        election_timeout_max: 20_000,
        // Appends stand in for heartbeats.
        heartbeat_min_interval: Some(2_000),
        max_payload_entries: 4096,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.state.snapshot_entries(&options.load)),
        max_in_snapshot_log_to_keep: 10_000,
        ..Config::default()
    };
    Ok(config.validate()?)
}

fn connect() -> Result<[Connections; NODES]> {
    let mut nodes: [Connections; NODES] = Default::default();
    for callee in 0..NODES {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        for caller in (0..NODES).filter(|&caller| caller != callee) {
            nodes[caller].outgoing[callee] = Some(TcpStream::connect(listener.local_addr()?)?);
            nodes[callee].incoming.push(listener.accept()?.0);
        }
    }
    Ok(nodes)
}

fn own_runtime() -> Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(handle)
}

async fn start(id: usize, options: &Options, connections: Connections) -> Result<Node> {
    let directory: Arc<Path> = options.load.create_directory(id)?.into();
    let writer = Writer::start(peer_common::log::open(&directory, options.log)?);
    let links = connections.outgoing.map(|stream| stream.map(|stream| exit_on_error(Link::start(stream))));
    let (links, config) = (Arc::new(links), Arc::new(config(options)?));
    let (mut groups, mut machines) = (Vec::new(), Vec::new());
    for (group, state) in options.state.preload(&options.load).into_iter().enumerate() {
        let log = Log::new(writer.for_group(group));
        let machine = Machine::new(state, writer.for_group(group), Arc::clone(&directory), group);
        let network = Network { group, links: Arc::clone(&links), is_pipelined: !options.sequential };
        groups.push(Raft::new(id as u64, Arc::clone(&config), network, log, machine.clone()).await?);
        machines.push(machine);
    }
    let groups: Arc<[Raft]> = groups.into();
    for stream in connections.incoming {
        let serving = server::serve(stream, Arc::clone(&groups));
        tokio::spawn(async { exit_on_error(serving.await) });
    }
    Ok(Node { runtime: Handle::current(), groups, machines, links })
}

/// The node that initialises a group campaigns at once.
async fn elect(raft: &Raft) -> Result<()> {
    raft.initialize((0..NODES as u64).collect::<BTreeSet<_>>()).await?;
    raft.wait(Some(ELECTION_MAX)).applied_index_at_least(Some(1), "the leader's first entry").await?;
    Ok(())
}

/// One client. openraft itself batches the writes that reach a group together.
async fn write(groups: Arc<[Raft]>, clients: Arc<Mutex<Clients>>) {
    let mut sent = Instant::now();
    loop {
        let (group, value) = {
            let mut clients = lock(&clients);
            (clients.group(), Value(Bytes::copy_from_slice(clients.value())))
        };
        let written = groups[group].client_write(value).await;
        exit_on_error(written.with_context(|| format!("a write to group {group} failed")));
        let now = Instant::now();
        if !lock(&clients).on_answer(sent, now) {
            return;
        }
        sent = now;
    }
}
