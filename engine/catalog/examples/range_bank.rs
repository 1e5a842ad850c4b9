//! A bank on three nodes, whose ranges of accounts split, merge and move by themselves. `docs/build/bank.md` explains it.
//!
//!     cargo run --release --example range_bank

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use logdrive::api::{ApplyEntry, BadSnapshot, GroupState, KeyRange, PerGroup, ReadPolicy};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress, StartOptions};
use logdrive::{GroupId, NodeId};
use logdrive_catalog::{CatalogService, Options, Policy, RangeClient, WithCatalog};
use serde::{Deserialize, Serialize};

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
    /// Money on its way out: the payee and the amount, by transfer.
    outgoing: BTreeMap<u64, (String, u64)>,
    /// The transfers that have arrived.
    received: BTreeSet<u64>,
}

/// An entry is the name of an account and one of these.
#[derive(Serialize, Deserialize)]
enum Action {
    Deposit { amount: u64 },
    Debit { transfer: u64, payee: String, amount: u64 },
    Credit { transfer: u64, amount: u64 },
    Settle { transfer: u64 },
    Close,
}

/// The state of one group.
#[derive(Default)]
struct Accounts {
    range: KeyRange,
    accounts: BTreeMap<String, Account>,
}

impl Accounts {
    /// Returns whether the action was allowed.
    fn execute(&mut self, name: String, action: Action) -> bool {
        let account = self.accounts.entry(name.clone()).or_default();
        match action {
            Action::Deposit { amount } => account.balance += amount,
            Action::Debit { amount, .. } if amount > account.balance => return false,
            Action::Debit { transfer, payee, amount } => {
                account.balance -= amount;
                account.outgoing.insert(transfer, (payee, amount));
            }
            Action::Credit { transfer, amount } => {
                account.balance += if account.received.insert(transfer) { amount } else { 0 }
            }
            Action::Settle { transfer } => _ = account.outgoing.remove(&transfer),
            Action::Close if !account.outgoing.is_empty() => return false,
            Action::Close => _ = self.accounts.remove(&name),
        }
        true
    }
}

fn decode(payload: &[u8]) -> Option<(String, Action)> {
    serde_json::from_slice(payload).ok()
}

fn encode(value: &impl Serialize, out: &mut Vec<u8>) {
    serde_json::to_writer(out, value).expect("names and numbers are valid JSON");
}

impl GroupState for Accounts {
    const SPLITS: bool = true;
    const MERGES: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let is_allowed = decode(entry.payload).is_some_and(|(name, action)| self.execute(name, action));
        reply.push(is_allowed.into());
    }

    /// The accounts from a name on.
    fn query(&self, from: &[u8], reply: &mut Vec<u8>) {
        encode(&Vec::from_iter(self.accounts.iter().filter(|(name, _)| name.as_bytes() >= from)), reply);
    }

    fn save(&self, out: &mut Vec<u8>) {
        self.range.save(out);
        encode(&self.accounts, out);
    }

    fn load(bytes: &[u8]) -> Result<Accounts, BadSnapshot> {
        let (range, json) = KeyRange::load(bytes)?;
        let invalid =
            BadSnapshot::Malformed { at: 0, what: "invalid JSON of length", found: json.len() as u64 };
        Ok(Accounts { range, accounts: serde_json::from_slice(json).or(Err(invalid))? })
    }

    fn key_range(&self) -> Option<&KeyRange> {
        Some(&self.range)
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.range.moved(decode(payload)?.0.as_bytes())
    }

    fn query_moved(&self, from: &[u8]) -> Option<GroupId> {
        self.range.moved(from)
    }

    fn state_bytes(&self) -> u64 {
        100 * self.accounts.len() as u64
    }

    fn split_key(&self) -> Option<Vec<u8>> {
        self.accounts.keys().nth(self.accounts.len() / 2).map(|name| name.clone().into())
    }

    fn accepts_split(&self, key: &[u8]) -> bool {
        self.range.accepts_split(key)
    }

    fn split(&mut self, child: GroupId, key: &[u8]) -> Option<Accounts> {
        let accounts = self.accounts.extract_if(.., |name, _| name.as_bytes() >= key).collect();
        Some(Accounts { range: self.range.split(child, key), accounts })
    }

    fn accepts_merge(&self, upper: &Accounts) -> bool {
        self.range.accepts_merge(&upper.range)
    }

    fn merge(&mut self, mut upper: Accounts, _shift_ms: i64) {
        self.accounts.append(&mut upper.accounts);
        self.range.merge(upper.range);
    }
}

/// Starts three nodes in this process, and returns them with a client on the first.
fn start(dir: &Path) -> Result<(Vec<Engine>, RangeClient)> {
    let listeners: Vec<_> = (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    let (mut nodes, mut engines, mut catalogs) = (Vec::new(), Vec::new(), Vec::new());
    for (listener, node) in listeners.iter().zip((1..).map(NodeId)) {
        nodes.push(PeerAddress { node, peer: listener.local_addr()?.to_string(), client: String::new() });
    }
    // These limits are tiny, so that there is something to see.
    let mut policy = Policy::default();
    policy.range_bytes_max = 2_000;
    (policy.interval, policy.merge_after) = (Duration::from_millis(100), Duration::from_millis(200));
    for (listener, id) in listeners.into_iter().zip(1..) {
        let (data, listen) = (dir.join(format!("node-{id}")), listener.local_addr()?);
        let mut settings = NodeSettings::new(0xba2c, NodeId(id), data, listen, nodes.clone(), 1);
        (settings.listener, settings.bootstrap) = (Some(Arc::new(listener)), true);
        settings.core.wal.segment_bytes = 4 << 20;
        let mut options = Options::for_key_ranges(&settings);
        options.policy = Some(policy.clone());
        let catalog = CatalogService::new(options);
        let machine = |_| WithCatalog::new(PerGroup::<Accounts>::default());
        let mut start = StartOptions::default();
        start.services.push(catalog.service());
        engines.push(Engine::start_with_options(settings, machine, start)?);
        catalogs.push(catalog);
    }
    let client = catalogs[0].client(engines[0].client(GroupId(1)))?;
    Ok((engines, client))
}

#[allow(clippy::disallowed_methods, reason = "a deadline is real time")]
fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Executes an action exactly once, wherever the account is.
async fn execute(client: &RangeClient, name: &str, action: Action) -> Result<bool> {
    let mut payload = Vec::new();
    encode(&(name, action), &mut payload);
    Ok(client.for_key(name.as_bytes()).propose_once_by(payload, deadline()).await?.reply == [1])
}

async fn all_accounts(client: &RangeClient) -> Result<Vec<(String, Account)>> {
    let (mut scan, mut all) = (client.scan(b""), Vec::new());
    while let Some(part) = scan.next_by(ReadPolicy::Linearizable, <[u8]>::to_vec, deadline()).await? {
        all.extend(serde_json::from_slice::<Vec<_>>(&part.answer.reply)?);
    }
    Ok(all)
}

/// The debit decides the transfer. Anybody can finish it from there.
async fn transfer(client: &RangeClient, transfer: u64, payer: &str, payee: &str, amount: u64) -> Result<()> {
    if execute(client, payer, Action::Debit { transfer, payee: payee.into(), amount }).await? {
        finish(client, transfer, payer, payee, amount).await?;
    }
    Ok(())
}

async fn finish(client: &RangeClient, transfer: u64, payer: &str, payee: &str, amount: u64) -> Result<()> {
    execute(client, payee, Action::Credit { transfer, amount }).await?;
    execute(client, payer, Action::Settle { transfer }).await.map(drop)
}

/// Finishes the transfers of clients that have died.
async fn recover(client: &RangeClient) -> Result<()> {
    for (payer, account) in all_accounts(client).await? {
        for (transfer, (payee, amount)) in account.outgoing {
            finish(client, transfer, &payer, &payee, amount).await?;
        }
    }
    Ok(())
}

/// Waits until the number of ranges is as expected.
async fn await_ranges(client: &RangeClient, is_expected: fn(usize) -> bool) -> Result<usize> {
    for _ in 0..1_200 {
        match client.list_by(b"", deadline()).await {
            Ok(ranges) if is_expected(ranges.len()) => return Ok(ranges.len()),
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    Err("the ranges did not follow the data".into())
}

#[tokio::main]
pub(crate) async fn main() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("bank-").tempdir_in(".")?;
    let (engines, client) = start(dir.path())?;
    let name = |number: u64| format!("account-{:03}", number % 100);
    for number in 0..100 {
        execute(&client, &name(number), Action::Deposit { amount: 50 }).await?;
    }
    // The ranges are splitting meanwhile.
    for id in 0..100 {
        transfer(&client, id, &name(id * 7), &name(id * 31 + 1), id % 70).await?;
    }
    // This client dies after its debit.
    execute(&client, &name(1), Action::Debit { transfer: 100, payee: name(99), amount: 1 }).await?;
    let ranges = await_ranges(&client, |ranges| ranges >= 5).await?;
    recover(&client).await?;
    let total: u64 = all_accounts(&client).await?.iter().map(|(_, account)| account.balance).sum();
    println!("100 accounts in {ranges} ranges hold {total}");
    assert_eq!(total, 5_000);
    println!("\n{}", client.overview_by(deadline()).await?);

    for number in 5..100 {
        execute(&client, &name(number), Action::Close).await?;
    }
    await_ranges(&client, |ranges| ranges == 1).await?;
    println!("{} accounts are left in one range", all_accounts(&client).await?.len());
    Ok(engines.into_iter().try_for_each(Engine::shutdown)?)
}
