//! A consumer that follows all keys, and now and then resumes from its token. It gets each ledger's appends once and in order, none
//! that was refused or rejected, and every loaded row. Under faults a feed may end as lost, but it never has a gap.
//!
//! A second one follows a single key, which is rarely written, and resumes from a token that it has saved long before.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_lite::future::or;
use futures_timer::Delay;
use logdrive_db::{Change, Error, ErrorKind, Feed};

use super::bulk::FIRST_KEY;
use super::ledgers::{Append, Ledgers};
use super::loads::{Loads, value_of};
use crate::client::{Client, text};
use crate::report::{count, lock, now, retry};
use crate::workloads::linearizability::NEVER;
use crate::workloads::load::{Kept, Workload};

/// How long one step receives.
const TURN: Duration = Duration::from_millis(50);

/// The quiet consumer's key lies among those of the first tag.
const QUIET_KEY: &str = "000-quiet";
/// The mean number of steps between its writes, and between its restarts. A feed needs ten seconds to advance by itself.
const QUIET_STEPS: u32 = 300;

pub(super) struct Feeds {
    ledgers: Arc<Ledgers>,
    loads: Arc<Loads>,
    consumer: Mutex<Consumer>,
    quiet: Mutex<Quiet>,
}

#[derive(Default)]
struct Quiet {
    /// With its saved token.
    feed: Option<(Feed, String)>,
    /// The acknowledged commands that have yet to arrive, oldest first.
    due: Vec<String>,
    arrived: BTreeSet<String>,
}

#[derive(Default)]
struct Consumer {
    /// Of the latest attempt to begin a feed.
    name: Option<String>,
    feed: Option<Feed>,
    /// The feed has the writes that began after this time.
    begun: u64,
    /// The values, by ledger.
    appended: BTreeMap<String, Vec<usize>>,
    loaded: BTreeSet<String>,
}

impl Feeds {
    pub(super) fn new(ledgers: Arc<Ledgers>, loads: Arc<Loads>) -> Feeds {
        Feeds { ledgers, loads, consumer: Mutex::default(), quiet: Mutex::default() }
    }

    fn follow(&self, client: &mut Client, consumer: &mut Consumer) -> Result<()> {
        let mut changes = Vec::new();
        let outcome = consumer.receive(client, &mut changes);
        changes.into_iter().try_for_each(|change| consumer.record(change))?;
        match outcome {
            Err(error) if error.kind() == ErrorKind::Lost => {
                self.end(consumer)?;
                ensure!(client.is_under_faults(), "without a fault, {error}");
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn end(&self, consumer: &mut Consumer) -> Result<()> {
        consumer.feed = None;
        let appended = std::mem::take(&mut consumer.appended);
        self.ledgers.all.iter().try_for_each(|ledger| {
            let values = appended.get(&ledger.key).map_or(&[][..], Vec::as_slice);
            verify(&lock(&ledger.appends), values, consumer.begun).context(ledger.key.clone())
        })
    }

    fn has_caught_up(&self, consumer: &Consumer) -> Result<()> {
        ensure!(consumer.feed.is_some(), "no feed begins");
        for ledger in &self.ledgers.all {
            let appends = lock(&ledger.appends);
            let due = appends.iter().enumerate().filter(|(_, it)| it.begun > consumer.begun);
            if let Some((_, last)) = due.filter_map(|(value, it)| Some((it.place?, value))).max() {
                let has_arrived = consumer.appended.get(&ledger.key).is_some_and(|it| it.contains(&last));
                ensure!(has_arrived, "append {last} to {} does not arrive", ledger.key);
            }
        }
        for (key, row) in lock(&self.loads.rows).iter() {
            let is_due = row.begun > consumer.begun && row.acknowledged != NEVER;
            ensure!(!is_due || consumer.loaded.contains(key), "the load of {key} does not arrive");
        }
        Ok(())
    }
}

impl Workload for Feeds {
    fn name(&self) -> &'static str {
        "feeds"
    }

    fn pace(&self) -> (usize, u64) {
        (1, 10)
    }

    fn prepare(&self, client: &mut Client) -> Result<()> {
        client.persist("a new feed", || lock(&self.consumer).begin(client))
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        let choice = client.rng.u32(..QUIET_STEPS);
        lock(&self.quiet).follow(client, choice == 0, choice == 1)?;
        self.follow(client, &mut lock(&self.consumer))
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        let mut consumer = lock(&self.consumer);
        retry(client.options.long_patience(), || match self.follow(client, &mut consumer) {
            Ok(()) => self.has_caught_up(&consumer).map(Ok),
            violation => Ok(violation),
        })??;
        let mut quiet = lock(&self.quiet);
        quiet.follow(client, false, true)?;
        retry(client.options.long_patience(), || {
            let followed = quiet.follow(client, false, false);
            ensure!(
                followed.is_err() || quiet.due.is_empty(),
                "{:?} to {QUIET_KEY} do not arrive",
                quiet.due
            );
            Ok(followed)
        })??;
        self.end(&mut consumer)
    }

    fn release_feeds(&self, client: &mut Client) -> Result<()> {
        lock(&self.quiet).feed = None;
        for name in lock(&self.consumer).name.as_deref().into_iter().chain(["quiet"]) {
            client.persist(name, || client.rows(async |remote| remote.release_feed(name).await))?;
        }
        Ok(())
    }

    fn resume(&self, client: &mut Client, _: Kept<'_>) -> Result<()> {
        self.end(&mut lock(&self.consumer))?;
        *lock(&self.quiet) = Quiet::default();
        self.prepare(client)
    }

    /// As if the feed had skipped a write.
    fn sabotage(&self, _: &mut Client) -> Result<()> {
        let mut consumer = lock(&self.consumer);
        consumer.appended.values_mut().find(|it| it.len() > 2).context("too little has arrived")?.remove(1);
        Ok(())
    }
}

impl Consumer {
    fn begin(&mut self, client: &Client) -> Result<(), Error> {
        client.rows(async |remote| {
            if let Some(name) = &self.name {
                remote.release_feed(name).await?;
            }
            let name = self.name.insert(format!("chaos-{}", now()));
            self.feed = Some(remote.feed(name, "", end_key(client), None).await?);
            self.begun = now();
            Ok(())
        })
    }

    fn receive(&mut self, client: &mut Client, changes: &mut Vec<Change>) -> Result<(), Error> {
        let (Some(name), Some(feed)) = (&self.name, &mut self.feed) else { return self.begin(client) };
        let choice = client.rng.u32(..40);
        client.rows(async |remote| {
            match choice {
                0 => *feed = remote.feed(name, "", end_key(client), Some(&feed.token())).await?,
                1..5 => feed.ack(&feed.token()).await?,
                _ => {}
            }
            let receive = async {
                loop {
                    changes.extend(feed.next().await?);
                }
            };
            or(receive, async {
                Delay::new(TURN).await;
                Ok(())
            })
            .await
        })
    }

    fn record(&mut self, change: Change) -> Result<()> {
        count("feeds", "changes");
        match change {
            Change::Command { key, command, .. } => {
                if let Some(("append" | "reject", value)) = text(command).split_once(' ') {
                    self.appended.entry(text(key)).or_default().push(value.parse()?);
                }
            }
            Change::Loaded { key, value, .. } => {
                let (key, value) = (text(key), text(value));
                ensure!(value == value_of(&key), "{key} arrives with {value:?}");
                self.loaded.insert(key);
            }
            // The workload of spans checks these.
            Change::SpanCommand { .. } | Change::SpanDeleted { .. } => {}
            change => bail!("nobody has sent {change:?}"),
        }
        Ok(())
    }
}

impl Quiet {
    fn follow(&mut self, client: &Client, writes: bool, restarts: bool) -> Result<()> {
        let mut changes = Vec::new();
        let outcome = client.rows(async |remote| {
            let end = format!("{QUIET_KEY}0");
            let Some((feed, token)) = &mut self.feed else {
                let feed = remote.feed("quiet", QUIET_KEY, Some(end.as_bytes()), None).await?;
                let token = feed.token();
                self.feed = Some((feed, token));
                return Ok(());
            };
            if writes {
                let command = format!("put {}", now());
                remote.write(QUIET_KEY, command.clone()).await?;
                self.due.push(command);
            }
            if restarts {
                *feed = remote.feed("quiet", QUIET_KEY, Some(end.as_bytes()), Some(token)).await?;
            }
            if let Some(next) = or(async { Some(feed.next().await) }, async {
                Delay::new(TURN / 2).await;
                None
            })
            .await
            {
                (changes, *token) = (next?, feed.token());
                feed.ack(token).await?;
            }
            Ok(())
        });
        for change in changes {
            let Change::Command { command, .. } = change else { bail!("nobody has sent {change:?}") };
            let command = text(command);
            ensure!(
                !self.due.iter().skip(1).any(|due| *due == command),
                "{command} overtakes {:?}",
                self.due
            );
            self.due.retain(|due| *due != command);
            ensure!(self.arrived.insert(command), "a write to {QUIET_KEY} arrives twice");
        }
        if let Some(error) = outcome.err().filter(|error| error.kind() == ErrorKind::Lost) {
            ensure!(client.is_under_faults(), "without a fault, {error}");
            *self = Quiet::default();
        }
        Ok(())
    }
}

/// A paced consumer could not keep up with bulk rows.
fn end_key(client: &Client) -> Option<&'static [u8]> {
    client.options.bulk_bytes().map(|_| FIRST_KEY.as_bytes())
}

/// `values` must be a stretch of the ledger that leaves out no append since `begun`.
fn verify(appends: &[Append], values: &[usize], begun: u64) -> Result<()> {
    let (mut seen, mut first) = (BTreeSet::new(), None);
    for (at, value) in values.iter().enumerate() {
        let append = appends.get(*value).filter(|it| it.gone > begun);
        let append = append.with_context(|| format!("{value} arrives, but has not run"))?;
        ensure!(seen.insert(value), "{value} arrives twice");
        if let Some(place) = append.place {
            let expected = *first.get_or_insert(place.saturating_sub(at)) + at;
            ensure!(place == expected, "{value} of place {place} arrives in place {expected}");
        }
    }
    let skipped = appends.iter().find(|it| it.begun > begun && it.place.is_some() && it.place < first);
    ensure!(skipped.is_none(), "the feed begins after {skipped:?}");
    Ok(())
}
