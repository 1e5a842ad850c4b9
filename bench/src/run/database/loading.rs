//! Splits a database's keys into ranges, and loads them.

use std::future::ready;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use logdrive_db::Client;
use tokio::time::timeout;

use crate::load::Workload;
use crate::load::database::{Connection, Row};
use crate::load::script::Script;
use crate::load::template::{Filler, hash};
use crate::progress::ProgressDisplay;
use crate::signals;

/// The longest wait for a call that is not measured.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// The limits of one of etcd's transactions.
const TRANSACTION_ROWS_MAX: usize = 128;
const TRANSACTION_BYTES_MAX: usize = 1 << 20;
const COMMANDS_IN_FLIGHT: usize = 512;
const TRANSACTIONS_IN_FLIGHT: usize = 16;

pub(super) async fn load(
    connection: &Connection,
    script: &Script,
    workload: &Workload,
    ranges: u64,
    progress: &ProgressDisplay,
) -> Result<()> {
    let key_of = |number: u64, filler: &mut Filler| {
        filler.number = number;
        script.key_from(&script.key, filler)
    };
    let mut filler = Filler::new(!workload.seed, 0, workload.value);
    let numbers = in_key_order(workload.key_count, |number| key_of(number, &mut filler))?;
    let firsts = (1..ranges).map(|range| numbers[(range * workload.key_count / ranges) as usize]);
    if let Connection::Rows(client) = connection {
        if script.is_preset {
            let trial = [script.prefix.as_bytes(), b"logdrive-bench:trial"].concat();
            check_machine(client, &trial)
                .await
                .context("this is not the tutorial's database, or it takes no writes")?;
        }
        progress.status("splitting the keys into ranges");
        client.split_at(firsts.map(|number| key_of(number, &mut filler))).await?;
    } else if let Connection::Transactions(client, database) = connection {
        client.split_at(firsts.map(|number| database.row_key(key_of(number, &mut filler)))).await?;
    }
    let shown = |(index, number): (usize, &u64)| {
        if index % 4096 == 0 {
            progress.status(&format!("loading: {} %", 100 * index / numbers.len()));
        }
        (!signals::interrupted()).then_some(*number)
    };
    for (index, template) in script.load.row.iter().chain(&script.load.commands).enumerate() {
        let pairs = numbers.iter().enumerate().map_while(shown).map(|number| {
            let key = key_of(number, &mut filler);
            let bytes = template.fill(&key, &mut filler);
            (key, bytes)
        });
        if index == 0 && script.load.row.is_some() {
            load_rows(connection, pairs).await?;
            continue;
        }
        let send = |(key, command): Row| async move {
            let sent = connection.command(&key, &command).await;
            sent.map(drop).with_context(|| format!("`{}` for \"{}\"", template.text(), key.escape_ascii()))
        };
        stream::iter(pairs).map(Ok).try_for_each_concurrent(COMMANDS_IN_FLIGHT, send).await?;
    }
    signals::check()
}

/// Keys that ascend with their number or its hash are never all in memory.
fn in_key_order(count: u64, mut key_of: impl FnMut(u64) -> Vec<u8>) -> Result<Vec<u64>> {
    let mut numbers = Vec::from_iter(0..count);
    for attempt in 0..3 {
        match attempt {
            0 => {}
            1 => numbers.sort_unstable_by_key(|number| hash(*number)),
            _ => numbers.sort_by_cached_key(|number| key_of(*number)),
        }
        if numbers.iter().map(|number| key_of(*number)).is_sorted_by(|low, high| low < high) {
            return Ok(numbers);
        }
    }
    anyhow::bail!(
        "`key` gives fewer than {count} different keys: widen its {{n}} or {{hash}}, or lower --key-count"
    )
}

async fn load_rows(connection: &Connection, rows: impl Iterator<Item = Row>) -> Result<()> {
    match connection {
        Connection::Rows(client) => _ = client.load(rows).await?,
        Connection::Transactions(_, database) => {
            let store = |rows: Vec<Row>| async move {
                database.run(|it| ready(rows.iter().try_for_each(|(key, value)| it.put(key, value)))).await
            };
            let batches = stream::iter(rows).chunks(TRANSACTION_ROWS_MAX).map(Ok);
            batches.try_for_each_concurrent(TRANSACTIONS_IN_FLIGHT, store).await?;
        }
        Connection::Etcd(etcd) => {
            let mut rows = rows.peekable();
            while let Some((_, value)) = rows.peek() {
                let batch = (TRANSACTION_BYTES_MAX / value.len().max(1)).clamp(1, TRANSACTION_ROWS_MAX);
                timeout(PATIENCE, etcd.put_all(&Vec::from_iter(rows.by_ref().take(batch)))).await??;
            }
        }
    }
    Ok(())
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
