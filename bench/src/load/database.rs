//! A `logdrive-db` cluster or etcd, behind the same calls.

use anyhow::{Context, Result, ensure};
use logdrive_db::{Client, Error, ErrorKind};
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, Runtime};

use super::ReadMode;
use super::endpoint::Endpoint;
use super::script::Script;
use crate::etcd;

pub(crate) type Row = (Vec<u8>, Vec<u8>);

/// What a generator must know about a database.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DatabaseJob {
    pub(crate) script: Script,
    /// Of the nodes, or of etcd's leader.
    pub(crate) addresses: Vec<String>,
    pub(crate) is_etcd: bool,
    /// How many numbers for new keys the earlier runs have used up.
    pub(crate) keys_used: u64,
}

#[derive(Clone)]
pub(crate) enum Connection {
    Rows(Client),
    Transactions(Client, logdrive_txn::Database),
    Etcd(etcd::Connection),
}

pub(crate) fn runtime() -> Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("cannot start a runtime for the clients")
}

pub(super) fn is_rejection(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Error>().is_some_and(|error| error.kind() == ErrorKind::Rejected)
}

impl DatabaseJob {
    /// `endpoint` has the login.
    pub(crate) async fn connect(&self, endpoint: &Endpoint, reads: ReadMode) -> Result<Connection> {
        if self.is_etcd {
            return etcd::Connection::open(&self.addresses[0]).await.map(Connection::Etcd);
        }
        let client = Client::connect_as(&self.addresses, endpoint.login()).await?;
        if self.script.has_transfers() {
            return Ok(Connection::Transactions(client.clone(), logdrive_txn::Database::new(&client, 0)?));
        }
        Ok(Connection::Rows(client.with_reads(reads.for_engine())))
    }
}

impl Connection {
    /// A query, or without one a get, for which an absent row counts as a rejection.
    pub(crate) async fn read(&self, key: &[u8], query: Option<&[u8]>) -> Result<Vec<u8>> {
        let value = match (self, query) {
            (Connection::Rows(client) | Connection::Transactions(client, _), Some(query)) => {
                Some(client.read(key, query).await?)
            }
            (Connection::Rows(client) | Connection::Transactions(client, _), None) => client.get(key).await?,
            (Connection::Etcd(etcd), _) => {
                ensure!(query.is_none_or(<[u8]>::is_empty), "etcd takes only the empty query");
                Box::pin(etcd.range(key, b"", 1)).await?.pop().map(|(_, value)| value)
            }
        };
        Ok(value.ok_or_else(|| Error::rejected("no such key"))?)
    }

    pub(crate) async fn command(&self, key: &[u8], command: &[u8]) -> Result<Vec<u8>> {
        match self {
            Connection::Rows(client) | Connection::Transactions(client, _) => {
                Ok(client.write(key, command).await?)
            }
            Connection::Etcd(etcd) => {
                let value =
                    command.strip_prefix(b"put ").context("etcd takes only the command `put VALUE`")?;
                Box::pin(etcd.put(key, value)).await.map(|()| b"ok".into())
            }
        }
    }

    pub(crate) async fn scan(&self, from: &[u8], end: Option<&[u8]>, limit: usize) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        self.visit(from, end, limit, |key, value| rows.push((key.to_vec(), value.to_vec())))
            .await
            .map(|()| rows)
    }

    /// Lends the rows of a scan to `take`.
    pub(crate) async fn visit(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
        mut take: impl FnMut(&[u8], &[u8]),
    ) -> Result<()> {
        match self {
            Connection::Rows(client) | Connection::Transactions(client, _) => {
                let mut scan = client.scan(from, end).limit(limit);
                while let Some((key, value)) = scan.next_ref().await? {
                    take(key, value);
                }
            }
            Connection::Etcd(etcd) => etcd
                .range(from, end.unwrap_or(b"\0"), limit)
                .await?
                .iter()
                .for_each(|(key, value)| take(key, value)),
        }
        Ok(())
    }
}
