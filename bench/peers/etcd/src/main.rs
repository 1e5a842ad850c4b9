//! The load for a running etcd cluster: gRPC `Put` calls to its leader.

#[path = "../../../src/etcd/client.rs"]
mod client;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;
use peer_common::{Clients, Load, NODES, Outcome, Window, finish};

use self::client::Connection;

/// As in `logdrive-bench run`.
const KEYS_PER_GROUP: usize = 64;
const START_MAX: Duration = Duration::from_secs(60);

/// Measures etcd, and prints one line of JSON. It writes 64 keys for each of --groups, and does not use --dir.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    load: Load,
    /// The client addresses of the members, separated by commas.
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<SocketAddr>,
    /// Connections to the leader.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    connections: u16,
}

fn main() -> Result<()> {
    let options = Options::parse();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run(options))
}

async fn run(Options { load, endpoints, connections }: Options) -> Result<()> {
    let leader = find_leader(&endpoints).await?;
    let mut pool = Vec::new();
    for _ in 0..connections {
        pool.push(Connection::open(&leader).await?);
    }
    let before = pool[0].revision().await?;
    let window = Window::open(&load);
    let shares: Vec<_> = (0..NODES).map(|node| Clients::new(&load, node, window)).collect();
    let counts: Vec<_> = shares.iter().map(Clients::count).collect();
    let shares: Vec<_> = shares.into_iter().map(|clients| Arc::new(Mutex::new(clients))).collect();
    let seats = shares.iter().zip(counts).flat_map(|(clients, count)| std::iter::repeat_n(clients, count));
    let keys = load.groups * KEYS_PER_GROUP;
    let start = |(clients, connection): (&Arc<_>, &Connection)| {
        tokio::spawn(write(connection.clone(), Arc::clone(clients), keys))
    };
    for client in seats.zip(pool.iter().cycle()).map(start).collect::<Vec<_>>() {
        client.await?.with_context(|| format!("a write to etcd at {leader} failed"))?;
    }

    let mut outcome = Outcome::default();
    shares.iter().for_each(|clients| outcome.add(&clients.lock().unwrap_or_else(PoisonError::into_inner)));
    let (revisions, acknowledged) =
        (pool[0].revision().await?.saturating_sub(before), outcome.acknowledged());
    let check = (revisions == acknowledged).then_some(());
    let check =
        check.with_context(|| format!("etcd has {revisions} new revisions for {acknowledged} writes"));
    finish(&load, &outcome, None, check)
}

/// Returns the leader's address, as soon as there is one.
async fn find_leader(endpoints: &[SocketAddr]) -> Result<String> {
    let deadline = Instant::now() + START_MAX;
    while Instant::now() < deadline {
        for endpoint in endpoints.iter().map(SocketAddr::to_string) {
            let version = async { Connection::open(&endpoint).await?.version_of_leader().await };
            if matches!(tokio::time::timeout(START_MAX / 10, version).await, Ok(Ok(Some(_)))) {
                return Ok(endpoint);
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bail!("no leader among {endpoints:?} within {} s; is etcd running there?", START_MAX.as_secs())
}

async fn write(connection: Connection, clients: Arc<Mutex<Clients>>, keys: usize) -> Result<()> {
    let lock = || clients.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let (sent, key) = (Instant::now(), lock().below(keys).to_be_bytes());
        let value = lock().value().to_vec();
        connection.put(&key, &value).await?;
        if !lock().on_answer(sent, Instant::now()) {
            return Ok(());
        }
    }
}
