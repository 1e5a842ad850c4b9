//! Transfers between accounts, as transactions of `logdrive-txn` or etcd.

use anyhow::{Result, bail};
use logdrive_txn::Error;

use super::database::Connection;

/// etcd's limit for one transaction.
const BATCH_KEYS: usize = 128;

impl Connection {
    /// Reads both accounts, and moves 1 from the first to the second. It starts again after a conflict.
    pub(super) async fn transfer(&self, keys: [&[u8]; 2]) -> Result<()> {
        let moved = |values: Vec<Option<Vec<u8>>>| -> Result<Vec<String>, Error> {
            values
                .into_iter()
                .zip([-1, 1])
                .map(|(value, by)| Ok((balance(value)? + by).to_string()))
                .collect()
        };
        match self {
            Connection::Transactions(_, database) => Ok(database
                .run(|transaction| async move {
                    let values = moved(transaction.get_many(keys).await?)?;
                    keys.iter().zip(values).try_for_each(|(key, value)| transaction.put(key, value))
                })
                .await?),
            Connection::Etcd(etcd) => etcd.update(&keys, |values| Ok(moved(values)?)).await,
            Connection::Rows(_) => bail!("a transfer needs transactions"),
        }
    }

    /// The sum of these accounts in one snapshot.
    pub(crate) async fn total(&self, mut keys: impl Iterator<Item = Vec<u8>>) -> Result<i128> {
        let batches = std::iter::from_fn(|| {
            Some(Vec::from_iter(keys.by_ref().take(BATCH_KEYS))).filter(|it| !it.is_empty())
        });
        let sum = |values: Vec<Option<Vec<u8>>>| values.into_iter().map(balance).sum::<Result<i128, Error>>();
        let mut total = 0;
        match self {
            Connection::Transactions(_, database) => {
                let snapshot = database.begin().await?;
                for keys in batches {
                    total += sum(snapshot.get_many(keys).await?)?;
                }
            }
            Connection::Etcd(etcd) => {
                let revision = etcd.revision().await?;
                for keys in batches {
                    total += sum(etcd.get_at(revision, &keys).await?)?;
                }
            }
            Connection::Rows(_) => bail!("a snapshot needs transactions"),
        }
        Ok(total)
    }
}

fn balance(value: Option<Vec<u8>>) -> Result<i128, Error> {
    let number = value.and_then(|value| String::from_utf8(value).ok()?.parse::<i64>().ok());
    number.map(i128::from).ok_or_else(|| Error::rejected("an account has no balance; were the keys loaded?"))
}
