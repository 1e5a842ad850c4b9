//! The load for a running etcd cluster: gRPC `Put` calls to its leader.
//!
//! It uses HTTP/2 directly. That takes less of the CPU time that it shares with etcd than a gRPC library, and needs no `protoc`.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Parser;
use h2::client::SendRequest;
use peer_common::{Clients, Load, NODES, Outcome, Window, finish};
use protobuf::well_known_types::Empty;
use protobuf::{CodedOutputStream, Message, UnknownValues};
use tokio::net::TcpStream;

/// As in `logdrive-bench run`.
const KEYS_PER_GROUP: usize = 64;
/// gRPC's compression flag and length.
const PREFIX_BYTES: usize = 5;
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

#[derive(Clone)]
struct Connection(SendRequest<Bytes>);

/// From the `ResponseHeader` and `StatusResponse` of etcd's rpc.proto.
struct Status {
    is_leader: bool,
    revision: u64,
}

fn main() -> Result<()> {
    let options = Options::parse();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run(options))
}

async fn run(Options { load, endpoints, connections }: Options) -> Result<()> {
    let (leader, before) = find_leader(&endpoints).await?;
    let mut pool = Vec::new();
    for _ in 0..connections {
        pool.push(Connection::open(leader).await?);
    }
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
        (pool[0].status().await?.revision.saturating_sub(before), outcome.acknowledged());
    let check = (revisions == acknowledged).then_some(());
    let check =
        check.with_context(|| format!("etcd has {revisions} new revisions for {acknowledged} writes"));
    finish(&load, &outcome, None, check)
}

/// Returns the leader's address and revision, as soon as there is one.
async fn find_leader(endpoints: &[SocketAddr]) -> Result<(SocketAddr, u64)> {
    let deadline = Instant::now() + START_MAX;
    while Instant::now() < deadline {
        for &endpoint in endpoints {
            let status = async { Connection::open(endpoint).await?.status().await };
            if let Ok(Ok(Status { is_leader: true, revision })) =
                tokio::time::timeout(START_MAX / 10, status).await
            {
                return Ok((endpoint, revision));
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bail!("no leader among {endpoints:?} within {} s; is etcd running there?", START_MAX.as_secs())
}

async fn write(connection: Connection, clients: Arc<Mutex<Clients>>, keys: usize) -> Result<()> {
    let lock = || clients.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let (sent, request) = (Instant::now(), put_request(&mut lock(), keys)?);
        while let Err(error) = connection.call("KV/Put", &request).await {
            // etcd refuses writes while it has many entries to apply.
            ensure!(error.to_string().contains("too many requests"), error);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if !lock().on_answer(sent, Instant::now()) {
            return Ok(());
        }
    }
}

fn put_request(clients: &mut Clients, keys: usize) -> Result<Vec<u8>> {
    let mut request = Vec::new();
    let mut output = CodedOutputStream::vec(&mut request);
    output.write_bytes(1, &clients.below(keys).to_be_bytes())?;
    output.write_bytes(2, clients.value())?;
    output.flush()?;
    drop(output);
    Ok(request)
}

impl Connection {
    async fn open(address: SocketAddr) -> Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, driver) =
            h2::client::Builder::new().initial_connection_window_size(16 << 20).handshake(stream).await?;
        tokio::spawn(driver);
        Ok(Connection(sender))
    }

    async fn status(&self) -> Result<Status> {
        // A message without known fields keeps all of them by number.
        let number = |message: &Empty, field| message.unknown_fields.get(field)?.varint.first().copied();
        let status = Empty::parse_from_bytes(&self.call("Maintenance/Status", &[]).await?)?;
        let header =
            status.unknown_fields.get(1).and_then(|field: &UnknownValues| field.length_delimited.first());
        let header = Empty::parse_from_bytes(header.context("etcd's status has no header")?)?;
        let (member, leader) = (number(&header, 2), number(&status, 4));
        Ok(Status {
            is_leader: leader.is_some() && leader == member,
            revision: number(&header, 3).unwrap_or(0),
        })
    }

    async fn call(&self, method: &str, message: &[u8]) -> Result<Vec<u8>> {
        let request = http::Request::post(format!("http://etcd/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let (response, mut output) = self.0.clone().ready().await?.send_request(request, false)?;
        output.send_data([&[0], &(message.len() as u32).to_be_bytes()[..], message].concat().into(), true)?;
        let ((head, mut input), mut reply) = (response.await?.into_parts(), Vec::new());
        while let Some(data) = input.data().await.transpose()? {
            input.flow_control().release_capacity(data.len())?;
            reply.extend_from_slice(&data);
        }
        let trailers = input.trailers().await?.unwrap_or(head.headers);
        let text = |name| trailers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        ensure!(text("grpc-status") == "0", "{method}: {}", text("grpc-message"));
        Ok(reply.get(PREFIX_BYTES..).context("etcd's reply is too short")?.to_vec())
    }
}
