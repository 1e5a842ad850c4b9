//! Transactions across ranges, with clients that die or freeze at each step of a commit.
//!
//! A dead client blocks its keys for seconds. So there are several books, each with its own keys, clients and history.

mod book;
mod history;
mod programs;
mod victim;

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use logdrive_txn::ErrorKind;

use self::book::{Book, Mishap, STEPS};
use self::history::History;
use self::programs::{Keys, Program};
pub(crate) use self::victim::run_as_victim;
use super::load::{Kept, Workload};
use super::tags::{SYSTEM_ROWS, tags};
use crate::client::{Client, ROW_PREFIX};
use crate::options::Options;
use crate::report::{lock, now, retry, sleep_ms};

const BOOKS: usize = 3;
/// The first two share a handle. The last one has the mishaps.
const CLIENTS_PER_BOOK: usize = 4;

pub(crate) struct Transactions {
    books: [Book; BOOKS],
}

impl Transactions {
    pub(crate) fn new(options: &Options) -> Transactions {
        let tags = tags(options);
        let tags = Vec::from_iter(tags.iter().map(|tag| tag.trim_start_matches(ROW_PREFIX)));
        let place = |book: usize| (tags.len() / BOOKS * (book + 1)).min(tags.len() - 1);
        Transactions { books: std::array::from_fn(|book| Book::new(Keys::new(&tags, place(book)))) }
    }
}

impl Workload for Transactions {
    fn name(&self) -> &'static str {
        "transactions"
    }

    fn pace(&self) -> (usize, u64) {
        (BOOKS * CLIENTS_PER_BOOK, 6)
    }

    /// However short the run is, a client's process is killed at each step.
    fn prepare(&self, client: &mut Client) -> Result<()> {
        STEPS.iter().zip(self.books.iter().cycle()).try_for_each(|(step, book)| {
            let program = if step.0 == "check" { Program::Withdrawal } else { Program::Transfer };
            retry(client.options.long_patience(), || {
                let has_died = book.run_victim(client, program, (*step, None))?;
                book.settle(client)?;
                ensure!(has_died, "no commit reaches the step {step:?}");
                Ok(())
            })
        })
    }

    fn step(&self, client: &mut Client, number: usize) -> Result<()> {
        let (book, rank) = (&self.books[number % BOOKS], number / BOOKS);
        // This bounds the transactions that the check must order at once.
        if book.unsettled() > 1 && book.settle(client).is_err() {
            return Ok(());
        }
        let is_unlucky = rank == CLIENTS_PER_BOOK - 1;
        let mishap = if is_unlucky { Mishap::draw(&mut client.rng) } else { Mishap::None };
        let program = Program::draw(&mut client.rng);
        let delay_ms = client.rng.bool().then(|| client.rng.u64(..10));
        let has_died = match mishap {
            // A process costs more than a thread.
            Mishap::Dies(step) if client.rng.bool() => book.run_victim(client, program, (step, delay_ms))?,
            _ => book.run(client, program, rank > 1, mishap),
        };
        if has_died {
            // Sometimes the others must get past its locks by themselves.
            sleep_ms(if client.rng.u32(..12) == 0 { book::EXPIRED_MS } else { client.rng.u64(..100) });
        }
        if is_unlucky {
            _ = book.settle(client);
        }
        Ok(())
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        self.books.iter().try_for_each(|book| {
            let (audit, _) = retry(client.options.long_patience(), || Ok(book.audit(client)?))?;
            book.record(audit);
            book.verify(client)
        })
    }

    /// Whatever is served before the domain is reopened must fit the history.
    fn reopen(&self, client: &mut Client) -> Result<()> {
        for book in &self.books {
            audit_unless_in_doubt(book, client)?.into_iter().for_each(|audit| book.record(audit));
        }
        reopen(client)
    }

    fn resume(&self, client: &mut Client, kept: Kept<'_>) -> Result<()> {
        let outcomes_kept = SYSTEM_ROWS.iter().fold(u64::MAX, |time, row| time.min(kept(row)));
        for book in &self.books {
            book.verify(client)?;
            let (_, initial) = retry(client.options.long_patience(), || Ok(book.audit(client)?))?;
            let mut histories = lock(&book.histories);
            for key in book.keys.accounts.iter().chain(&book.keys.slots) {
                let kept = kept(&format!("{ROW_PREFIX}{key}")).min(outcomes_kept);
                histories
                    .last()
                    .iter()
                    .try_for_each(|it| it.verify_recovered(key, initial.get(key), kept))?;
            }
            histories.push(History { begun: now(), initial, attempts: Vec::new() });
        }
        Ok(())
    }

    fn check_restored(&self, client: &mut Client, during: &Range<u64>) -> Result<usize> {
        ensure!(audit_unless_in_doubt(&self.books[0], client)?.is_none(), "it serves before it is reopened");
        reopen(client)?;
        let mut writes = 0;
        for book in &self.books {
            let (_, state) = retry(client.options.long_patience(), || Ok(book.audit(client)?))?;
            let histories = lock(&book.histories);
            let history =
                histories.iter().rfind(|it| it.begun <= during.start).context("it has no history")?;
            history.verify_backup(during, &state)?;
            writes += history
                .attempts
                .iter()
                .filter(|it| it.during.end < during.start)
                .flat_map(|it| it.writes())
                .count();
        }
        Ok(writes)
    }

    /// As if a lock of an aborted transaction had become a version. No client overwrites it unseen.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        client.put(&format!("{}!", self.books[0].keys.slots[0]), "1")
    }
}

fn reopen(client: &Client) -> Result<()> {
    retry(client.options.long_patience(), || Ok(client.transact(async |it| it.reopen().await.map(drop))?))
        .context("the domain is not reopened")
}

fn audit_unless_in_doubt(book: &Book, client: &mut Client) -> Result<Option<history::Attempt>> {
    retry(client.options.long_patience(), || match book.audit(client) {
        Err(error) if error.kind() == ErrorKind::InDoubt => Ok(None),
        audit => Ok(Some(audit?.0)),
    })
}
