//! A client in a process of its own, which runs one transaction and gets SIGKILL.
//!
//! It prints each attempt before it commits that. So the history lacks nothing that can have taken effect.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use fastrand::Rng;
use futures_lite::future::block_on;
use logdrive_testkit_base::child::Running;
use logdrive_txn::{Database, Error, TransactionId};
use serde::{Deserialize, Serialize};

use super::history::{Access, Fate};
use super::programs::{Keys, Program, Recorder};
use crate::client::Client;
use crate::report::{count, sleep_ms};

/// The variable that makes this program a victim.
const ORDER: &str = "LOGDRIVE_CHAOS_VICTIM";

/// A step of a commit, and how many keys have already passed it.
pub(super) type Step = (&'static str, u32);

#[derive(Serialize, Deserialize)]
struct Order {
    addresses: Vec<String>,
    timeout: Duration,
    keys: Keys,
    program: Program,
    seed: u64,
    step: (String, u32),
    stops: bool,
}

#[derive(Serialize, Deserialize)]
enum Report {
    Attempt(String, Vec<Access>),
    Reached,
    Committed,
    Failed { kind: String, message: String },
}

pub(super) fn name_of((name, keys): Step) -> String {
    format!("{} {name}", if keys == 0 { "before" } else { "within" })
}

/// Kills it at `step`, or lets it run on for `delay_ms` first. Returns the fate of its last attempt, if it has lived to tell.
pub(super) fn kill(
    client: &mut Client,
    (keys, program): (&Keys, Program),
    (step, delay_ms): (Step, Option<u64>),
    mut on_attempt: impl FnMut(TransactionId, Vec<Access>),
) -> Result<Option<Fate>> {
    let order = Order {
        addresses: client.directory.addresses().iter().map(ToString::to_string).collect(),
        timeout: client.transaction_timeout(),
        keys: keys.clone(),
        program,
        seed: client.rng.u64(..),
        step: (step.0.into(), step.1),
        stops: delay_ms.is_none(),
    };
    let mut command = Command::new("/proc/self/exe");
    command.env(ORDER, serde_json::to_string(&order)?).stdout(Stdio::piped());
    let (mut victim, mut is_killed) = (Running(command.spawn().context("cannot start a client")?), false);
    for line in BufReader::new(victim.0.stdout.take().expect("it is piped")).lines() {
        match serde_json::from_str(&line?) {
            Ok(Report::Attempt(id, accesses)) => on_attempt(id.parse()?, accesses),
            Ok(Report::Reached) => {
                sleep_ms(delay_ms.unwrap_or(0));
                victim.0.kill()?;
                is_killed = true;
            }
            Ok(Report::Committed) => return Ok(Some(Fate::Committed)),
            Ok(Report::Failed { kind, message }) => {
                client.note_failure(&kind, &message);
                return Ok(Some(if kind == "Unknown" { Fate::Unknown } else { Fate::Aborted }));
            }
            Err(cut) if is_killed && cut.is_eof() => break,
            Err(error) => return Err(error.into()),
        }
    }
    if !is_killed {
        bail!("a client has ended with {}", victim.0.wait()?);
    }
    count("killed clients", &if order.stops { name_of(step) } else { "while running".into() });
    Ok(None)
}

/// Runs the transaction, if this process is a victim.
pub(crate) fn run_as_victim() -> Option<()> {
    let order = serde_json::from_str(&std::env::var(ORDER).ok()?).ok()?;
    print(&match block_on(transact(&order)) {
        Ok(()) => Report::Committed,
        Err(error) => Report::Failed { kind: format!("{:?}", error.kind()), message: error.to_string() },
    });
    Some(())
}

async fn transact(order: &Order) -> Result<(), Error> {
    static PASSED: AtomicU32 = AtomicU32::new(0);
    let ((name, keys), stops) = (order.step.clone(), order.stops);
    let hook = move |step, _| {
        if step != name || PASSED.fetch_add(1, Ordering::Relaxed) != keys {
            return true;
        } else if stops && keys > 0 {
            // A step sends its keys together. This sends only those that have passed.
            return false;
        }
        report_step(stops);
        true
    };
    let remote = logdrive_db::Client::connect(&order.addresses).await?;
    let database = Database::new(&remote, 0)?.with_timeout(order.timeout).with_step_hook(hook);
    let body = |transaction| async move {
        let mut recorder = Recorder { transaction, accesses: Vec::new() };
        let result = recorder.run(order.program, &order.keys, Rng::with_seed(order.seed)).await;
        print(&Report::Attempt(recorder.transaction.id().to_string(), recorder.accesses));
        result
    };
    let result = database.run(body).await;
    if stops && PASSED.load(Ordering::Relaxed) > keys {
        // An unlock is not awaited, but leaves no later than this read.
        _ = database.begin().await;
        report_step(true);
    }
    result
}

fn report_step(stops: bool) {
    print(&Report::Reached);
    if stops {
        loop {
            std::thread::park();
        }
    }
}

fn print(report: &Report) {
    println!("{}", serde_json::to_string(report).expect("it has no maps"));
}
