//! The limit of logdrive's architecture: its durable writes and TCP traffic, without Raft, groups or a state machine.
//!
//! Three nodes run in this process, each on one glommio executor. An entry counts once two of them have it durably, in order.

mod node;
mod pipeline;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Barrier, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use glommio::net::{TcpListener, TcpStream};
use glommio::{LocalExecutorBuilder, timer::sleep};
use peer_common::{Clients, Load, NODES, Outcome, Window, exit_on_error, finish};

use node::{Node, describe, spawn};
use pipeline::Pipeline;

const POLL: Duration = Duration::from_millis(5);
const DRAIN_MAX: Duration = Duration::from_secs(120);

/// Measures replicated durable writes without Raft, and prints one line of JSON. --groups has no effect.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    load: Load,
    /// Maximum number of concurrent durable writes per node.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    writes_in_flight: u8,
}

struct Cluster {
    options: Options,
    addresses: [OnceLock<SocketAddr>; NODES],
    /// For the nodes and the main thread.
    connected: Barrier,
    window: OnceLock<Window>,
}

impl Cluster {
    /// Waits until all nodes are connected.
    fn open_window(&self) -> Window {
        self.connected.wait();
        *self.window.get_or_init(|| Window::open(&self.options.load))
    }
}

fn main() -> Result<()> {
    let (options, connected) = (Options::parse(), Barrier::new(NODES + 1));
    let cluster =
        Arc::new(Cluster { options, addresses: Default::default(), connected, window: OnceLock::new() });
    let (report, finished) = channel();
    for id in 0..NODES {
        let (cluster, report) = (Arc::clone(&cluster), report.clone());
        LocalExecutorBuilder::default()
            .preempt_timer(Duration::from_millis(1))
            .io_memory(4 << 20)
            .spawn(move || async move { exit_on_error(serve(id, &cluster, &report).await) })
            .map_err(describe)
            .context("cannot start an executor; is io_uring allowed?")?;
    }
    let (cpu, mut outcome) = (cluster.open_window().watch(), Outcome::default());
    for _ in 0..NODES {
        outcome.add(&finished.recv_timeout(DRAIN_MAX).context("writes got no answer")?);
    }
    // There is no state to check.
    finish(&cluster.options.load, &outcome, Some(cpu), Ok(()))
}

/// Returns only after a failure, because the other nodes may still need this one.
async fn serve(id: usize, cluster: &Cluster, report: &Sender<Clients>) -> Result<()> {
    let Options { load, writes_in_flight } = &cluster.options;
    // Without a timer, an executor sometimes sleeps through the completion of a write.
    spawn(async {
        loop {
            sleep(POLL).await;
        }
    });
    let path = load.create_directory(id)?.join("log");
    let node = Node::create(&path, Pipeline::new(id, load.value), *writes_in_flight).await;
    let node = Rc::new(node.with_context(|| format!("cannot prepare {}", path.display()))?);
    connect(id, &node, cluster).await.context("cannot connect over loopback")?;
    node.pipeline.borrow_mut().start(Clients::new(load, id, cluster.open_window()));
    node.flush();
    while !node.pipeline.borrow().is_drained() {
        sleep(POLL).await;
    }
    node.pipeline.borrow_mut().clients.take().into_iter().for_each(|clients| _ = report.send(clients));
    std::future::pending().await
}

async fn connect(id: usize, node: &Rc<Node>, cluster: &Cluster) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").map_err(describe)?;
    let _ = cluster.addresses[id].set(listener.local_addr().map_err(describe)?);
    for peer in (0..NODES).filter(|&peer| peer != id) {
        let mut link = TcpStream::connect(cluster.addresses[peer].wait()).await.map_err(describe)?;
        link.set_nodelay(true).map_err(describe)?;
        link.write_all(&[id as u8]).await?;
        node.links[peer].set(Some(link));
    }
    for _ in 1..NODES {
        let (mut link, mut peer) = (listener.accept().await.map_err(describe)?, [0]);
        link.read_exact(&mut peer).await?;
        spawn(Rc::clone(node).receive(usize::from(peer[0]) % NODES, link));
    }
    Ok(())
}
