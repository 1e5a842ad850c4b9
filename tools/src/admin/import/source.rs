//! The Redis that keys are copied from.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use redis::{
    Client, Cmd, Connection, ConnectionAddr, FromRedisValue, IntoConnectionInfo, RedisError, RedisResult,
    Value,
};

/// The timeout for connecting and for each reply.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Elements of a collection that are read at once.
pub(super) const ELEMENTS: usize = 1_000;

/// Host and port.
type Address = (String, u16);

/// A connection to one node.
pub(super) struct Source {
    inner: Connection,
}

/// A key's type and time to live.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyInfo {
    pub(super) type_name: String,
    /// The time to live in milliseconds; negative if the key never expires.
    pub(super) left: i64,
}

/// The nodes to copy from: the server itself, or all masters of a cluster.
pub(super) fn masters(client: Client) -> RedisResult<Vec<Client>> {
    let mut connection = Source::open(&client)?.inner;
    let info: String = redis::cmd("INFO").arg("cluster").query(&mut connection)?;
    if !info.contains("cluster_enabled:1") {
        return Ok(vec![client]);
    }
    let slots: Vec<Vec<Value>> = redis::cmd("CLUSTER").arg("SLOTS").query(&mut connection)?;
    let mut masters: Vec<Address> = Vec::new();
    for run in &slots {
        let master: Address = redis::from_redis_value_ref::<(String, u16, String)>(&first_three(run.get(2)))
            .map(|(host, port, _)| (host, port))?;
        if !masters.contains(&master) {
            masters.push(master);
        }
    }
    masters.into_iter().map(|address| sibling(&client, address)).collect()
}

/// The databases that the URL does not name and that have keys, with the number of those.
pub(super) fn other_databases(client: &Client) -> RedisResult<Vec<(i64, u64)>> {
    let info: String = redis::cmd("INFO").arg("keyspace").query(&mut Source::open(client)?.inner)?;
    let read = |line: &str| {
        let (database, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
        Some((database.parse().ok()?, rest.split(',').next()?.parse().ok()?))
    };
    let named = client.get_connection_info().redis_settings().db();
    Ok(info.lines().filter_map(read).filter(|(database, keys)| *database != named && *keys > 0).collect())
}

/// Another node of the same cluster, with the same login and TLS settings.
fn sibling(client: &Client, (host, port): Address) -> RedisResult<Client> {
    let info = client.get_connection_info();
    let address = match info.addr().clone() {
        ConnectionAddr::TcpTls { insecure, tls_params, .. } => {
            ConnectionAddr::TcpTls { host, port, insecure, tls_params }
        }
        _ => ConnectionAddr::Tcp(host, port),
    };
    Client::open(info.clone().set_addr(address).into_connection_info()?)
}

/// The node that a `MOVED` error names.
pub(super) fn moved_to(error: &RedisError) -> Option<Address> {
    let (_, first) = error.clone().into_server_errors()?.first()?.clone();
    let first = RedisError::from(first);
    let (address, _) = first.redirect_node().filter(|_| first.code() == Some("MOVED"))?;
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

/// Connections to the scanned node, and to the nodes that it has redirected to.
#[derive(Default)]
pub(super) struct Sources(BTreeMap<Option<Address>, Source>);

impl Sources {
    /// The connection to `address`, or to the scanned node if there is none.
    pub(super) fn get(&mut self, scanned: &Client, address: Option<Address>) -> RedisResult<&mut Source> {
        Ok(match self.0.entry(address) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let other = entry.key().clone().map(|address| sibling(scanned, address)).transpose()?;
                entry.insert(Source::open(other.as_ref().unwrap_or(scanned))?)
            }
        })
    }
}

/// Host, port and id. Newer versions of Redis append more fields.
fn first_three(node: Option<&Value>) -> Value {
    match node {
        Some(Value::Array(fields)) => Value::Array(fields.iter().take(3).cloned().collect()),
        _ => Value::Nil,
    }
}

impl Source {
    pub(super) fn open(client: &Client) -> RedisResult<Source> {
        let inner = client.get_connection_with_timeout(TIMEOUT)?;
        inner.set_read_timeout(Some(TIMEOUT))?;
        Ok(Source { inner })
    }

    /// An id that changes whenever the server restarts.
    pub(super) fn run_id(&mut self) -> RedisResult<String> {
        let info: String = redis::cmd("INFO").arg("server").query(&mut self.inner)?;
        let line = info.lines().find_map(|line| line.strip_prefix("run_id:"));
        Ok(line.unwrap_or_default().to_owned())
    }

    pub(super) fn scan(
        &mut self,
        cursor: u64,
        pattern: &str,
        count: u32,
    ) -> RedisResult<(u64, Vec<Vec<u8>>)> {
        let mut scan = redis::cmd("SCAN");
        scan.arg(cursor).arg("MATCH").arg(pattern).arg("COUNT").arg(count);
        scan.query(&mut self.inner)
    }

    /// Returns `None` if the key no longer exists.
    pub(super) fn find(&mut self, key: &[u8]) -> RedisResult<Option<KeyInfo>> {
        let mut both = redis::pipe();
        both.cmd("TYPE").arg(key).cmd("PTTL").arg(key);
        let (type_name, left): (String, i64) = both.query(&mut self.inner)?;
        Ok((type_name != "none" && left != -2).then_some(KeyInfo { type_name, left }))
    }

    pub(super) fn ask<T: FromRedisValue>(&mut self, command: &Cmd) -> RedisResult<T> {
        command.query(&mut self.inner)
    }

    pub(super) fn string(&mut self, key: &[u8]) -> RedisResult<Option<Vec<u8>>> {
        redis::cmd("GET").arg(key).query(&mut self.inner)
    }

    /// The next batch of list elements, starting at `from`.
    pub(super) fn list(&mut self, key: &[u8], from: usize) -> RedisResult<Vec<Vec<u8>>> {
        redis::cmd("LRANGE").arg(key).arg(from).arg(from + ELEMENTS - 1).query(&mut self.inner)
    }

    /// The next fields with values, members, or members with scores.
    pub(super) fn next(&mut self, scan: &str, key: &[u8], cursor: u64) -> RedisResult<(u64, Vec<Vec<u8>>)> {
        redis::cmd(scan).arg(key).arg(cursor).arg("COUNT").arg(ELEMENTS).query(&mut self.inner)
    }
}
