//! The two databases, behind the same calls.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use logdrive_db::{Client, ErrorKind, Login};
use rustix::process::Signal;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::options::YcsbArgs;
use super::records::{Records, Row};
use crate::process::{Process, free_ports, wait_for};
use crate::{child, etcd, signals};

/// `logdrive-bench shelf` is the tutorial's program, with its commands `init` and `serve`.
pub(crate) const NODE_COMMAND: &str = "shelf";
/// Room for the revisions of a long run.
pub(super) const ETCD_SETTINGS: &str = "--quota-backend-bytes 8589934592";
/// For each generator.
const ETCD_CONNECTIONS: usize = 4;
/// The limits of one of etcd's transactions.
const TRANSACTION_ROWS_MAX: usize = 128;
const TRANSACTION_BYTES_MAX: usize = 1 << 20;
/// The size of the values in a page of the final count.
const PAGE_BYTES: usize = 4 << 20;
/// The longest wait for a call that is not measured.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// Where a database is.
pub(super) enum Target {
    Shelf { addresses: Vec<String>, login: Login },
    Etcd { leader: String, version: String },
}

#[derive(Clone)]
pub(super) enum Connection {
    Shelf(Client),
    Etcd(etcd::Connection),
}

pub(super) fn runtime() -> Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("cannot start a runtime for the clients")
}

impl Target {
    /// Starts three nodes of the tutorial's database.
    pub(super) fn start_shelf(cores: u16, directory: &Path, servers: &mut Vec<Process>) -> Result<Target> {
        let addresses = Vec::from_iter(free_ports(6)?.iter().map(|port| format!("127.0.0.1:{port}")));
        let (clients, peers) = addresses.split_at(3);
        let listen =
            |id: usize| format!("peers = \"{}\"\nclients = \"{}\"\n", peers[id - 1], clients[id - 1]);
        let nodes = String::from_iter((1..=3).map(|id| format!("[[nodes]]\nid = {id}\n{}", listen(id))));
        for id in 1..=3 {
            let (name, file) = (format!("node {id}"), format!("node-{id}.toml"));
            let config = format!(
                "cluster = 1\nnode = {id}\ndirectory = \"data-{id}\"\ncores = {cores}\n[listen]\n{}{nodes}",
                listen(id)
            );
            std::fs::write(directory.join(&file), config)
                .with_context(|| format!("cannot write in {}", directory.display()))?;
            let command = |verb| {
                let mut command = Command::new(child::this_program());
                command.args([NODE_COMMAND, verb, "--config", &file]);
                command
            };
            Process::start(&name, &mut command("init"), directory, Signal::KILL)?.succeed(servers)?;
            servers.push(Process::serve(&name, &mut command("serve"), directory)?);
        }
        let (target, runtime) =
            (Target::Shelf { addresses: clients.to_vec(), login: Login::default() }, runtime()?);
        let listens = |address| std::net::TcpStream::connect(address).is_ok();
        wait_for("the nodes to start", servers, || {
            ensure!(clients.iter().all(listens));
            runtime.block_on(async { target.connect().await?[0].read(b"any").await.map(|_| true) })
        })?;
        Ok(target)
    }

    pub(super) fn start_etcd(program: &Path, directory: &Path, servers: &mut Vec<Process>) -> Result<Target> {
        let (addresses, runtime) = (etcd::start(program, ETCD_SETTINGS, directory, servers)?, runtime()?);
        let mut target = None;
        wait_for("etcd to elect a leader", servers, || {
            for leader in &addresses {
                let ask = async { etcd::Connection::open(leader).await?.version_of_leader().await };
                if let Some(version) =
                    runtime.block_on(async { timeout(Duration::from_secs(2), ask).await })??
                {
                    target = Some(Target::Etcd { leader: leader.clone(), version });
                }
            }
            Ok(target.is_some())
        })?;
        target.context("etcd has no leader")
    }

    /// The connections of one generator.
    pub(super) async fn connect(&self) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        match self {
            Target::Shelf { addresses, login } => {
                connections.push(Connection::Shelf(Client::connect_as(addresses, login.clone()).await?))
            }
            Target::Etcd { leader, .. } => {
                for _ in 0..ETCD_CONNECTIONS {
                    connections.push(Connection::Etcd(etcd::Connection::open(leader).await?));
                }
            }
        }
        Ok(connections)
    }
}

impl Connection {
    pub(super) async fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match self {
            Connection::Shelf(client) => match client.read(key, "").await {
                Err(error) if error.kind() == ErrorKind::Rejected => Ok(None),
                value => Ok(Some(value?)),
            },
            Connection::Etcd(etcd) => Ok(etcd.range(key, b"", 1).await?.pop().map(|(_, value)| value)),
        }
    }

    pub(super) async fn write(&self, key: &[u8], value: &[u8]) -> Result<()> {
        match self {
            Connection::Shelf(client) => Ok(client.write(key, [b"put ", value].concat()).await.map(drop)?),
            Connection::Etcd(etcd) => etcd.put(key, value).await,
        }
    }

    pub(super) async fn scan(&self, from: &[u8], end: &[u8], limit: usize) -> Result<Vec<Row>> {
        match self {
            Connection::Shelf(client) => {
                let (mut scan, mut rows) =
                    (client.scan(from, Some(end)).limit(limit), Vec::with_capacity(limit));
                while let Some(row) = scan.next().await? {
                    rows.push(row);
                }
                Ok(rows)
            }
            Connection::Etcd(etcd) => etcd.range(from, end, limit).await,
        }
    }

    pub(super) async fn load(&self, records: &Records, arguments: &YcsbArgs) -> Result<()> {
        let mut rows = records.rows(arguments.seed).take_while(|_| !signals::interrupted()).peekable();
        match self {
            Connection::Shelf(client) => {
                let (client, width) = (client.with_timeout(PATIENCE), u64::MAX / arguments.ranges);
                check_machine(&client, &records.key(0))
                    .await
                    .context("this is not the tutorial's database, or it takes no writes")?;
                client.split_at((1..arguments.ranges).map(|range| records.key(range * width))).await?;
                client.load(rows).await?;
            }
            Connection::Etcd(etcd) => {
                let batch = TRANSACTION_ROWS_MAX.min(TRANSACTION_BYTES_MAX / records.value_bytes);
                while rows.peek().is_some() {
                    timeout(PATIENCE, etcd.put_all(&Vec::from_iter(rows.by_ref().take(batch)))).await??;
                }
            }
        }
        signals::check()
    }

    /// The number of records with a sound value. With `deletes`, it also removes all records from the tutorial's database.
    pub(super) async fn count(&self, records: &Records, deletes: bool) -> Result<u64> {
        let (mut from, end, mut count) = (records.key(0), records.end(), 0);
        loop {
            let page = timeout(PATIENCE, self.scan(&from, &end, PAGE_BYTES / records.value_bytes)).await??;
            let Some((last, _)) = page.last() else { return Ok(count) };
            from = [last, &[0][..]].concat();
            count += page.iter().filter(|(key, value)| records.is_sound(key, value)).count() as u64;
            if let (Connection::Shelf(client), true) = (self, deletes) {
                let deleted = client.write_each(page.iter().map(|(key, _)| (key, "delete"))).await;
                deleted.into_iter().try_for_each(|result| result.map(drop))?;
            }
        }
    }
}

/// A load bypasses the machine, so its rows could not be deleted from a database with other commands.
async fn check_machine(client: &Client, key: &[u8]) -> Result<()> {
    client.write(key, "put trial").await?;
    let value = client.read(key, "").await;
    client.write(key, "delete").await?;
    ensure!(value? == b"trial", "a read does not return the value of `put`");
    ensure!(client.read(key, "").await.is_err(), "`delete` leaves the key");
    Ok(())
}
