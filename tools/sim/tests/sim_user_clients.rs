//! A user's client logic runs under faults: the bank of `examples/transfers`, and wrong versions of it.

#[path = "../examples/transfers/coordinator.rs"]
mod coordinator;
#[path = "../examples/transfers/ledger.rs"]
mod ledger;

use std::time::Duration;

use logdrive::GroupId;
use logdrive::api::{ApplyEntry, BadSnapshot, Caller, Change, GroupState, PerGroup, Pipeline, Request};
use logdrive::wire::requests::ChangesReply;
use logdrive_sim::{ClientResult, Random, SimClient, Simulation};

use self::coordinator::{decide, prepare, send};
use self::ledger::{ACCOUNTS, Command, Ledger, OPENING_BALANCE, Reply, Transaction, encode};
use crate::sim_user::caught;

const AUDIT: &str = "the final check passes";

fn account(random: &mut Random) -> u8 {
    random.below(ACCOUNTS.into()) as u8
}

fn bank<S: GroupState>() -> Simulation<PerGroup<S>> {
    let stray = |random: &mut Random| encode(&(account(random), Command::Finish(0, true)));
    Simulation::new(PerGroup::default, stray).groups(1).splits(|random| vec![account(random)]).finally(audit)
}

async fn audit(client: SimClient) -> ClientResult {
    match coordinator::audit(&client).await? {
        total if total == i64::from(ACCOUNTS) * OPENING_BALANCE => Ok(()),
        total => Err(format!("the bank holds {total}").into()),
    }
}

/// A transaction and its payee.
fn draw(client: &SimClient) -> (Transaction, u8) {
    let mut random = client.random();
    let payer = account(&mut random);
    (Transaction { id: random.next_u64(), payer }, (payer + 5) % ACCOUNTS)
}

async fn transfer(client: SimClient) -> ClientResult {
    let (transaction, payee) = draw(&client);
    let _ = coordinator::transfer(&client, transaction, payee, 7).await;
    Ok(())
}

#[test]
#[ignore = "long"]
fn a_correct_coordinator_passes_and_repeats() {
    let simulation = bank::<Ledger>().client(transfer);
    let summary = simulation.run_seeds(0..7).unwrap();
    for path in
        ["programs killed", "programs finished", "calls failed", "calls: moved", "final checks passed"]
    {
        assert!(summary.reached.contains_key(path), "{path}");
    }
    assert_eq!(simulation.run(1).unwrap().hash, simulation.run(1).unwrap().hash);
}

/// It is wrong only if it dies between its two `Finish` commands, or another coordinator has aborted it.
#[test]
fn a_coordinator_that_finishes_before_its_verdict_is_caught() {
    let simulation = bank::<Ledger>().client(|client| async move {
        let (transaction, payee) = draw(&client);
        let hasty = async {
            let payer = transaction.payer;
            let commits = prepare(&client, transaction, payer, -7).await?
                && prepare(&client, transaction, payee, 7).await?;
            send(&client, payer, Command::Finish(transaction.id, commits)).await?;
            send(&client, payee, Command::Finish(transaction.id, commits)).await?;
            decide(&client, transaction, commits).await
        };
        let _ = hasty.await;
        Ok(())
    });
    assert!(caught(&simulation, AUDIT).violation.what.starts_with("the bank holds"));
}

/// A ledger whose child gets the balances without the prepared changes.
#[derive(Default)]
struct DropsLocks(Ledger);

impl GroupState for DropsLocks {
    const SPLITS: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        self.0.apply(entry, reply);
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        self.0.query(request, reply);
    }

    fn save(&self, out: &mut Vec<u8>) {
        self.0.save(out);
    }

    fn load(bytes: &[u8]) -> Result<DropsLocks, BadSnapshot> {
        Ledger::load(bytes).map(DropsLocks)
    }

    fn accepts_split(&self, argument: &[u8]) -> bool {
        self.0.accepts_split(argument)
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<DropsLocks> {
        let mut part = self.0.split(child, argument)?;
        part.accounts.values_mut().for_each(|account| account.prepared = None);
        Some(DropsLocks(part))
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.0.entry_moved(payload)
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.0.query_moved(request)
    }
}

#[test]
#[ignore = "long"]
fn a_split_that_drops_prepared_changes_is_caught() {
    caught(&bank::<DropsLocks>().client(transfer), AUDIT);
}

#[test]
#[ignore = "long"]
fn a_pipeline_keeps_its_order_for_a_user() {
    let simulation = bank::<Ledger>().client(|client| async move {
        let (Transaction { id, payer }, _) = draw(&client);
        let Ok(pipeline) = Pipeline::open(client, Duration::from_secs(1)).await else { return Ok(()) };
        for verdict in [true, false, false]
            .map(|commits| pipeline.propose(encode(&(payer, Command::Decide(id, commits)))))
        {
            if verdict.await.is_ok_and(|answer| answer.reply != encode(&Reply::Verdict(true))) {
                return Err("a later command came first".into());
            }
        }
        Ok(())
    });
    assert!(simulation.run_seeds(0..4).unwrap().reached.contains_key("calls: session commands"));
}

#[test]
#[ignore = "long"]
fn a_read_of_changes_has_an_acknowledged_write() {
    let simulation = bank::<Ledger>().client(|client| async move {
        let ((Transaction { id, payer }, _), patience) = (draw(&client), Duration::from_secs(1));
        let payload = encode(&(payer, Command::Decide(id, false)));
        let Ok(written) = client.call(Request::write(payload.clone()), patience).await else { return Ok(()) };
        let read = Request::read_changes(written.index, u32::MAX, patience / 4);
        let Ok(answer) = client.for_group(written.group).call(read, patience).await else { return Ok(()) };
        let reply = ChangesReply::decode(written.index, &answer).ok_or("a malformed reply")?;
        match reply.changes.first() {
            // The simulator puts the number of its attempt before each payload.
            Some(Change::Write { payload: fed, .. }) if fed[8..] == payload => Ok(()),
            None if reply.next == written.index => Ok(()),
            other => Err(format!("{other:?} instead of {written:?}").into()),
        }
    });
    assert!(simulation.run_seeds(0..4).unwrap().reached.contains_key("calls: reads of changes"));
}

#[test]
fn an_error_of_client_logic_is_a_violation() {
    let simulation = bank::<Ledger>().client(|client| async move {
        client.sleep(Duration::from_millis(300)).await;
        Err(format!("it is {:?}", client.now()).into())
    });
    caught(&simulation, "client logic succeeds");
}

#[test]
fn a_final_check_that_hangs_is_a_violation() {
    let simulation = bank::<Ledger>().ticks(0).finally(|_| std::future::pending());
    assert_eq!(simulation.run(0).unwrap_err().violation.assertion, "the final check ends");
}
