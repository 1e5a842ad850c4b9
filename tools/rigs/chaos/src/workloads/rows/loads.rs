//! Loads and scans that cross ranges. Loaded rows never change, so a scan returns each of them once and in order.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use logdrive_db::ErrorKind;

use crate::client::Client;
use crate::options::{Mode, Options};
use crate::report::{lock, now};
use crate::workloads::linearizability::NEVER;
use crate::workloads::load::{Kept, Workload};
use crate::workloads::tags::tags;

/// Beyond this many rows, loads become ever rarer.
const ROWS_AT_START: usize = 240;
const ROWS_PER_LOAD: usize = 12;
/// A burst has two such loads. Each can bypass a store's journal. Together they are streamed when they move, and dropped as a span.
const LARGE_LOAD_ROWS: usize = 550;
const LARGE_KEY_DIGITS: usize = 90;
/// Beyond this many rows, a burst adds none.
const ROWS_FOR_BURSTS_MAX: usize = 10_000;
/// The keys of this workload end with it.
pub(crate) const LOADED_SUFFIX: &str = ".row";

pub(super) struct Loads {
    /// The bounds of scans: the lowest key, one in each tag, and one above all keys.
    bounds: Vec<String>,
    tags: Vec<String>,
    pub(super) rows: Mutex<BTreeMap<String, Row>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) begun: u64,
    pub(super) acknowledged: u64,
    /// When a recovery lost it.
    gone: u64,
}

impl Loads {
    pub(super) fn new(options: &Options) -> Loads {
        let tags = tags(options);
        let inner = tags.iter().map(|tag| format!("{tag}load-6"));
        let bounds = [String::new()].into_iter().chain(inner).chain(["~".to_owned()]).collect();
        Loads { bounds, tags, rows: Mutex::default() }
    }

    fn load(&self, client: &mut Client, count: usize) -> Result<()> {
        let rng = &mut client.rng;
        let key = |_| {
            format!("{}load-{:016x}{LOADED_SUFFIX}", self.tags[rng.usize(..self.tags.len())], rng.u64(..))
        };
        let keys: BTreeSet<String> = (0..count).map(key).collect();
        self.load_keys(client, &keys)
    }

    fn load_keys(&self, client: &Client, keys: &BTreeSet<String>) -> Result<()> {
        let record = |row| lock(&self.rows).extend(keys.iter().map(|key| (key.clone(), row)));
        let row = Row { begun: now(), acknowledged: NEVER, gone: NEVER };
        record(row);
        // A load waits for six timeouts.
        let timeout =
            if client.options.mode == Mode::Faults { Duration::from_millis(500) } else { client.timeout };
        let rows = keys.iter().map(|key| (key.clone(), value_of(key)));
        match client.rows(async |remote| remote.with_timeout(timeout).load(rows).await) {
            Ok(_) => record(Row { acknowledged: now(), ..row }),
            Err(error) => ensure!(error.kind() != ErrorKind::Rejected, "new keys were rejected: {error}"),
        }
        Ok(())
    }

    /// Scans all keys of the cluster, and returns the loaded ones.
    fn audit(&self, client: &Client, kept: Kept<'_>, time: u64) -> Result<BTreeSet<String>> {
        let mut all = BTreeSet::new();
        for span in self.bounds.windows(2) {
            let scanned = client.persist(&span[0], || client.scan(&span[0], &span[1]))?;
            all.extend(self.verify(&span[0]..&span[1], scanned, kept, time)?);
        }
        Ok(all)
    }

    /// Checks the rows of `span` as they were at `time`, and returns the loaded keys.
    fn verify(
        &self,
        span: Range<&String>,
        mut scanned: Vec<(String, String)>,
        kept: Kept<'_>,
        time: u64,
    ) -> Result<BTreeSet<String>> {
        let keys = Vec::from_iter(scanned.iter().map(|(key, _)| key));
        let is_ordered =
            keys.is_sorted_by(|one, next| one < next) && keys.iter().all(|key| span.contains(key));
        ensure!(is_ordered, "a scan of {span:?} returns {keys:?}");
        scanned.retain(|(key, _)| key.ends_with(LOADED_SUFFIX));
        let rows = lock(&self.rows);
        for (key, value) in &scanned {
            let row = rows.get(key);
            ensure!(
                row.is_some_and(|row| row.gone > time) && *value == value_of(key),
                "{key} has {value:?}, but was {row:?}"
            );
        }
        let found = BTreeSet::from_iter(scanned.into_iter().map(|(key, _)| key));
        let mut missing = rows
            .range::<String, _>(span.clone())
            .filter(|(key, row)| row.gone > time && !found.contains(*key) && row.acknowledged < kept(key));
        match missing.next() {
            Some((key, row)) => {
                bail!("{span:?} lacks {key}, which was {row:?}, and {} more", missing.count())
            }
            None => Ok(found),
        }
    }
}

impl Workload for Loads {
    fn name(&self) -> &'static str {
        "loads"
    }

    fn pace(&self) -> (usize, u64) {
        (2, 100)
    }

    fn prepare(&self, client: &mut Client) -> Result<()> {
        self.load(client, ROWS_AT_START)
    }

    fn step(&self, client: &mut Client, number: usize) -> Result<()> {
        let count = lock(&self.rows)
            .iter()
            .filter(|(key, row)| key.len() < LARGE_KEY_DIGITS && row.gone == NEVER)
            .count();
        if number == 0 && client.rng.usize(..=count) < ROWS_AT_START {
            return self.load(client, ROWS_PER_LOAD);
        }
        let (at, begun) = (client.rng.usize(2..self.bounds.len()), now());
        let span = &self.bounds[at - 2]..&self.bounds[at];
        let Ok(scanned) = client.scan(span.start, span.end) else { return Ok(()) };
        self.verify(span, scanned, &|_| begun, begun).map(drop)
    }

    fn burst(&self, client: &mut Client) -> Result<Option<String>> {
        let place = format!("{}load-5", self.tags[client.rng.usize(..self.tags.len())]);
        let loads = if lock(&self.rows).len() < ROWS_FOR_BURSTS_MAX { 2 } else { 0 };
        for _ in 0..loads {
            let key = |_| format!("{place}{:0LARGE_KEY_DIGITS$}{LOADED_SUFFIX}", client.rng.u64(..));
            let keys: BTreeSet<String> = (0..LARGE_LOAD_ROWS).map(key).collect();
            self.load_keys(client, &keys)?;
        }
        Ok(Some(place))
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        self.audit(client, &|_| NEVER, now()).map(drop)
    }

    fn resume(&self, client: &mut Client, kept: Kept<'_>) -> Result<()> {
        let found = self.audit(client, kept, now())?;
        for (_, row) in lock(&self.rows).iter_mut().filter(|(key, _)| !found.contains(*key)) {
            row.gone = row.gone.min(now());
        }
        Ok(())
    }

    fn check_restored(&self, client: &mut Client, during: &Range<u64>) -> Result<usize> {
        let (found, rows) = (self.audit(client, &|_| during.start, during.start)?, lock(&self.rows));
        let late = found.iter().find(|key| rows[*key].begun > during.end);
        ensure!(late.is_none(), "it has {late:?}, which was loaded later");
        Ok(found.len())
    }

    fn sabotage(&self, client: &mut Client) -> Result<()> {
        let rows = lock(&self.rows);
        let (key, _) =
            rows.iter().find(|(_, row)| row.acknowledged != NEVER).context("nothing is loaded yet")?;
        Ok(client.write(key, "delete").map(drop)?)
    }
}

pub(super) fn value_of(key: &str) -> String {
    key.repeat(2)
}
