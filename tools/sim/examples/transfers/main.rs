//! Tests a bank whose accounts are split across groups, with two-phase commit: `cargo run -p logdrive-sim --example transfers`.

mod coordinator;
mod ledger;

use logdrive::api::PerGroup;
use logdrive_sim::{ClientResult, Failure, Random, SimClient, Simulation};

use self::ledger::{ACCOUNTS, Command, Ledger, OPENING_BALANCE, Transaction, encode};

fn account(random: &mut Random) -> u8 {
    random.below(ACCOUNTS.into()) as u8
}

/// A late message of a transaction that is long over.
fn stray_command(random: &mut Random) -> Vec<u8> {
    encode(&(account(random), Command::Finish(random.next_u64(), true)))
}

async fn transfer(client: SimClient) -> ClientResult {
    let mut random = client.random();
    let transaction = Transaction { id: random.next_u64(), payer: account(&mut random) };
    let payee = (transaction.payer + 1 + random.below(u64::from(ACCOUNTS) - 1) as u8) % ACCOUNTS;
    // A transfer may fail during faults. The audit shows whether that did harm.
    let _ = coordinator::transfer(&client, transaction, payee, 1 + random.below(50) as i64).await;
    Ok(())
}

async fn audit(client: SimClient) -> ClientResult {
    match coordinator::audit(&client).await? {
        total if total == i64::from(ACCOUNTS) * OPENING_BALANCE => Ok(()),
        total => Err(format!("the bank holds {total}").into()),
    }
}

fn one_owner_each(machine: &PerGroup<Ledger>, _: u32) -> Result<(), String> {
    let ledgers = (0..).map_while(|slot| machine.state(slot));
    let mut accounts: Vec<u8> = ledgers.flat_map(|ledger| ledger.accounts.keys().copied()).collect();
    accounts.sort_unstable();
    if accounts.iter().copied().eq(0..ACCOUNTS) {
        Ok(())
    } else {
        Err(format!("the groups have {accounts:?}"))
    }
}

fn main() -> Result<(), Failure> {
    let simulation = Simulation::new(PerGroup::<Ledger>::default, stray_command)
        .groups(1)
        .queries(|random| vec![account(random)])
        .splits(|random| vec![account(random)])
        .invariant(one_owner_each)
        .client(transfer)
        .finally(audit);
    let summary = simulation.run_seeds(0..20).map_err(|failure| simulation.minimise(failure))?;
    let count = |path| summary.reached.get(path).copied().unwrap_or(0);
    println!(
        "{} seeds passed, with {} splits and {} coordinators killed",
        summary.runs,
        count("groups split"),
        count("programs killed")
    );
    Ok(())
}
