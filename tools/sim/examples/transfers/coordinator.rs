//! Two-phase commit. It works with any [`Caller`], so a service would pass its `GroupClient`.
//!
//! A coordinator may die at any point. Whoever meets its lock then settles the transaction: that aborts it, unless it has committed.

use std::error::Error;
use std::time::Duration;

use logdrive::api::{Caller, ReadPolicy, Request};

use super::ledger::{ACCOUNTS, Account, Command, Reply, Transaction, encode};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error>>;

const PATIENCE: Duration = Duration::from_secs(2);

/// Returns whether the money has moved. After an error, it may still move.
pub(crate) async fn transfer(
    bank: &impl Caller,
    transaction: Transaction,
    payee: u8,
    amount: i64,
) -> Result<bool> {
    let payer = transaction.payer;
    let is_prepared = prepare(bank, transaction, payer, -amount).await?
        && prepare(bank, transaction, payee, amount).await?;
    let commits = decide(bank, transaction, is_prepared).await?;
    for account in [payer, payee] {
        send(bank, account, Command::Finish(transaction.id, commits)).await?;
    }
    Ok(commits)
}

/// Settles all transactions, and adds up the balances. No transfer may run meanwhile.
pub(crate) async fn audit(bank: &impl Caller) -> Result<i64> {
    let mut total = 0;
    for id in 0..ACCOUNTS {
        if let Some((holder, _)) = read(bank, id).await?.prepared {
            settle(bank, holder, id).await?;
        }
        total += read(bank, id).await?.balance;
    }
    Ok(total)
}

pub(crate) async fn prepare(
    bank: &impl Caller,
    transaction: Transaction,
    account: u8,
    change: i64,
) -> Result<bool> {
    loop {
        match send(bank, account, Command::Prepare(transaction, change)).await? {
            Reply::LockedBy(holder) => settle(bank, holder, account).await?,
            reply => return Ok(reply == Reply::Done),
        }
    }
}

pub(crate) async fn decide(bank: &impl Caller, transaction: Transaction, commits: bool) -> Result<bool> {
    Ok(send(bank, transaction.payer, Command::Decide(transaction.id, commits)).await? == Reply::Verdict(true))
}

async fn settle(bank: &impl Caller, holder: Transaction, account: u8) -> Result<()> {
    let commits = decide(bank, holder, false).await?;
    send(bank, account, Command::Finish(holder.id, commits)).await.map(drop)
}

/// Every call starts at the first group, and follows the splits from there.
pub(crate) async fn send(bank: &impl Caller, account: u8, command: Command) -> Result<Reply> {
    let answer = bank.call(Request::write(encode(&(account, command))), PATIENCE).await?;
    Ok(serde_json::from_slice(&answer.reply)?)
}

async fn read(bank: &impl Caller, account: u8) -> Result<Account> {
    let answer = bank.call(Request::read(ReadPolicy::Linearizable, vec![account]), PATIENCE).await?;
    Ok(serde_json::from_slice(&answer.reply)?)
}
