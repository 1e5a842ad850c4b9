//! One client changes and deletes spans, and repeats each write until it is done. So it knows every row, and checks descending scans and
//! sums. It also keeps a copy, which begins among those writes, resumes from its tokens, and must catch up with the same rows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_lite::future::or;
use futures_timer::Delay;
use logdrive_db::{Change, Error, ErrorKind, Feed, Parts, RequestId};

use crate::client::{Client, text};
use crate::report::{count, lock, retry};
use crate::workloads::load::{Kept, Workload};
use crate::workloads::tags::{SPAN_PARTITIONS, span_partition};

const FROM: &str = "span-";
const END: &str = "span.";
/// Too many rows to be deleted one by one.
const FILL: &str = "fill 1100";
/// The writes between two comparisons of the copy.
const ROUND: u32 = 12;
/// How long a step waits for the copy.
const TURN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Spans(Mutex<State>);

#[derive(Default)]
struct State {
    /// With the pending write.
    rows: Rows,
    pending: Option<Write>,
    writes_left: u32,
    copy: Option<(Feed, Rows)>,
}

enum Write {
    Key(RequestId, String, &'static str),
    Span(Box<Parts>),
}

#[derive(Default, PartialEq)]
struct Rows(BTreeMap<String, u64>);

impl Rows {
    fn command(&mut self, key: String, command: &str) {
        match command.strip_prefix("fill ").and_then(|count| count.parse().ok()) {
            Some(count) => self.0.extend((0..count).map(|at: u32| (format!("{key}{at:010}"), 0))),
            None => *self.0.entry(key).or_default() += 1,
        }
    }

    fn span(&mut self, keys: Range<String>, deletes: bool) {
        self.0.retain(|key, _| !deletes || !keys.contains(key));
        self.0.range_mut(keys).for_each(|(_, value)| *value += 1);
    }

    fn replay(&mut self, change: Change) -> Result<()> {
        match change {
            Change::Loaded { key, value, .. } => _ = self.0.insert(text(key), text(value).parse()?),
            Change::Command { key, command, .. } => self.command(text(key), &text(command)),
            Change::SpanCommand { from, end: Some(end), .. } => self.span(text(from)..text(end), false),
            Change::SpanDeleted { from, end: Some(end), .. } => self.span(text(from)..text(end), true),
            change => bail!("nobody has sent {change:?}"),
        }
        Ok(())
    }
}

impl State {
    /// Goes on with the pending write, or begins one if any is left.
    fn write(&mut self, client: &mut Client) -> Result<(), Error> {
        let (choice, first) = (client.rng.u32(..12), client.rng.u32(..SPAN_PARTITIONS));
        let (from, end) =
            (span_partition(first), span_partition(client.rng.u32(first + 1..=SPAN_PARTITIONS)));
        client.rows(async |remote| {
            if self.pending.is_none() && self.writes_left > 0 {
                self.pending = Some(if choice < 7 {
                    let (id, command) =
                        (remote.request_id(&from).await?, if choice == 0 { FILL } else { "add" });
                    self.rows.command(from.clone(), command);
                    Write::Key(id, from, command)
                } else {
                    let (deletes, bound) = (choice < 9, Some(end.as_bytes()));
                    let parts = if deletes {
                        remote.delete_span(&from, bound)
                    } else {
                        remote.write_span(&from, bound, "add")
                    };
                    self.rows.span(from..end, deletes);
                    Write::Span(Box::new(parts))
                });
                self.writes_left -= 1;
            }
            match &mut self.pending {
                Some(Write::Key(id, key, command)) => _ = remote.write_with_id(*id, key, command).await?,
                Some(Write::Span(parts)) => parts.finish().await?,
                None => {}
            }
            self.pending = None;
            Ok(())
        })
    }

    /// Takes one step of the copy. Returns whether it has the same rows.
    fn follow(&mut self, client: &mut Client) -> Result<bool> {
        let (resumes, end) = (client.rng.u32(..4) == 0, Some(END.as_bytes()));
        let changes = client.rows(async |remote| {
            let Some((feed, rows)) = &mut self.copy else {
                remote.release_feed("copy").await?;
                self.copy = Some((remote.copy("copy", FROM, end, None).await?, Rows::default()));
                return Ok(Vec::new());
            };
            if resumes {
                feed.ack(&feed.token()).await?;
                *feed = remote.copy("copy", FROM, end, Some(&feed.token())).await?;
            }
            or(feed.next(), async {
                Delay::new(if *rows == self.rows { Duration::ZERO } else { TURN }).await;
                Ok(Vec::new())
            })
            .await
        });
        if let Some(error) = changes.as_ref().err().filter(|error| error.kind() == ErrorKind::Lost) {
            ensure!(client.is_under_faults(), "without a fault, {error}");
            self.copy = None;
        }
        let Some((_, rows)) = &mut self.copy else { return Ok(false) };
        changes.into_iter().flatten().try_for_each(|change| rows.replay(change))?;
        Ok(*rows == self.rows)
    }

    fn compare(&self, (rows, sum): (Vec<(String, u64)>, u64)) -> Result<()> {
        let (found, expected) = (rows.iter().map(|(key, value)| (key, value)), self.rows.0.iter().rev());
        let first = found.clone().zip(expected.clone()).find(|(found, expected)| found != expected);
        ensure!(
            found.eq(expected),
            "{} rows instead of {}; found and expected: {first:?}",
            rows.len(),
            self.rows.0.len()
        );
        ensure!(sum == self.rows.0.values().sum::<u64>(), "the parts have the wrong sum {sum}");
        Ok(())
    }
}

/// The rows in descending order, and the sum that the machine finds.
fn read(client: &Client) -> Result<(Vec<(String, u64)>, u64), Error> {
    let (number, end) = (|bytes| text(bytes).parse::<u64>().map_err(Error::rejected), Some(END.as_bytes()));
    client.rows(async |remote| {
        let (mut scan, mut parts) = (remote.scan(FROM, end).rev(), remote.read_span(FROM, end, "sum"));
        let (mut rows, mut sum) = (Vec::new(), 0);
        while let Some((key, value)) = scan.next().await? {
            rows.push((text(key), number(value)?));
        }
        while let Some(reply) = parts.next().await? {
            sum += number(reply)?;
        }
        Ok((rows, sum))
    })
}

impl Workload for Spans {
    fn name(&self) -> &'static str {
        "spans"
    }

    fn pace(&self) -> (usize, u64) {
        (1, 10)
    }

    fn prepare(&self, client: &mut Client) -> Result<()> {
        client.persist(FROM, || {
            client.rows(async |remote| remote.split_at([span_partition(SPAN_PARTITIONS / 2)]).await)
        })
    }

    /// A wrong copy stops the writes, so the final check finds it.
    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        let mut state = lock(&self.0);
        let is_written = state.write(client).is_ok() && state.writes_left == 0;
        if state.follow(client)?
            && is_written
            && let Ok(found) = read(client)
        {
            state.compare(found)?;
            count("spans", "rounds");
            state.copy.take_if(|_| client.rng.bool());
            state.writes_left = ROUND;
        }
        Ok(())
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        let (mut state, patience) = (lock(&self.0), client.options.long_patience());
        state.writes_left = 0;
        retry(patience, || Ok(state.write(client)?))?;
        state.compare(client.persist(FROM, || read(client))?)?;
        retry(patience, || match state.follow(client) {
            Ok(false) => bail!("the copy differs from the rows"),
            outcome => Ok(outcome.map(drop)),
        })?
    }

    fn release_feeds(&self, client: &mut Client) -> Result<()> {
        lock(&self.0).copy = None;
        client.persist(FROM, || client.rows(async |remote| remote.release_feed("copy").await))
    }

    fn resume(&self, client: &mut Client, _: Kept<'_>) -> Result<()> {
        let (rows, _) = client.persist(FROM, || read(client))?;
        *lock(&self.0) = State { rows: Rows(rows.into_iter().collect()), ..State::default() };
        Ok(())
    }

    /// No delete reaches this key.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        Ok(client.write(FROM, "add").map(drop)?)
    }
}
