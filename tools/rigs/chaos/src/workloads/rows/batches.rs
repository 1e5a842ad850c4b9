//! Batches of commands that each write one count to many rows, beside queries, scans and gets of those rows.
//!
//! No read sees two counts, or a lower one than any client had seen before it began. The rows also name their latest commands, so one
//! that has run twice shows even if its outcome is unknown.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use logdrive_db::ReadPolicy;

use crate::client::{Client, has_not_run, text};
use crate::options::Options;
use crate::report::{lock, now};
use crate::workloads::load::{Kept, Workload};
use crate::workloads::tags::tags;

/// As in `depot.rs`. The count comes before them, and the names follow.
const FILLED_ROWS: usize = 80;
const WRITES: usize = 8;

pub(super) struct Batches {
    partitions: Vec<Partition>,
    next_name: AtomicU64,
}

struct Partition {
    key: String,
    history: Mutex<History>,
}

/// Since the last recovery.
#[derive(Default)]
struct History {
    /// Each count that was higher than all before, after the time at which a client had it.
    seen: Vec<(u64, u64)>,
    /// By name: the count that a command has written, or `None` if it was refused.
    outcomes: BTreeMap<u64, Option<u64>>,
}

impl Batches {
    pub(super) fn new(options: &Options) -> Batches {
        let partition = |tag| Partition { key: format!("{tag}batch/"), history: Mutex::default() };
        let partitions = tags(options).into_iter().step_by(2).map(partition).collect();
        Batches { partitions, next_name: AtomicU64::new(0) }
    }

    /// Half of the time, all clients want the same one.
    fn choose(&self, client: &mut Client) -> &Partition {
        let at = if client.rng.bool() { (now() >> 29) as usize } else { client.rng.usize(..) };
        &self.partitions[at % self.partitions.len()]
    }

    /// The first command is rejected, which must not affect the others.
    fn write(&self, client: &mut Client) -> Result<()> {
        let writes =
            [(); WRITES].map(|()| (self.choose(client), self.next_name.fetch_add(1, Ordering::Relaxed)));
        let mut commands = writes.map(|(partition, name)| (&partition.key, format!("spread {name}")));
        commands[0].1.insert_str(0, "never ");
        let (begun, results) = (now(), client.rows(async |remote| Ok(remote.write_each(commands).await)));
        for (n, ((partition, name), result)) in
            writes.into_iter().zip(results.unwrap_or_default()).enumerate()
        {
            let outcome = match client.counted(result) {
                Ok(reply) => Some(text(reply).parse::<u64>()?),
                Err(error) if has_not_run(&error) => {
                    ensure!(
                        n == 0 || error.kind() != logdrive_db::ErrorKind::Rejected,
                        "command {name}: {error}"
                    );
                    None
                }
                Err(_) => continue,
            };
            partition.record(|history| {
                history.record_outcome(name, outcome)?;
                // It has read the count before its own.
                outcome
                    .into_iter()
                    .flat_map(|count| [count - 1, count])
                    .try_for_each(|count| history.record_count(begun, count))
            })?;
        }
        Ok(())
    }
}

impl Workload for Batches {
    fn name(&self) -> &'static str {
        "batches"
    }

    fn pace(&self) -> (usize, u64) {
        (3, 20)
    }

    fn step(&self, client: &mut Client, number: usize) -> Result<()> {
        if number == 0 {
            return self.write(client);
        }
        let partition = self.choose(client);
        (0..4).try_for_each(|_| partition.read(client))
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        self.partitions.iter().try_for_each(|partition| {
            let (begun, list) = (now(), partition.list(client)?);
            partition.record(|history| history.record_list(begun, &list))
        })
    }

    fn resume(&self, client: &mut Client, kept: Kept<'_>) -> Result<()> {
        self.partitions.iter().try_for_each(|partition| {
            let list = partition.list(client)?;
            partition.record(|history| {
                std::mem::take(history).record_list(kept(&partition.key), &list)?;
                history.record_list(0, &list)
            })
        })
    }

    fn check_restored(&self, client: &mut Client, _: &Range<u64>) -> Result<usize> {
        for partition in &self.partitions {
            History::default().record_list(0, &partition.list(client)?).context(partition.key.clone())?;
        }
        Ok(0)
    }

    /// As if a part of a command had run.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        Ok(client.write(&format!("{}0", self.partitions[0].key), "put 0").map(drop)?)
    }
}

impl Partition {
    fn read(&self, client: &mut Client) -> Result<()> {
        let policies = [ReadPolicy::Linearizable, ReadPolicy::LeaderLease, ReadPolicy::Follower];
        let (policy, kind) = (policies[client.rng.usize(..policies.len())], client.rng.u8(..4));
        let (key, begun) = (&self.key, now());
        let read = client.rows(async |remote| {
            let remote = remote.with_reads(policy);
            match kind {
                0 => remote.read(key, "list").await,
                1 => {
                    // A partition of this size is one page.
                    let end = key.replace('/', "0");
                    let (mut scan, mut values) = (remote.scan(key, Some(end.as_bytes())), Vec::new());
                    while let Some((_, value)) = scan.next().await? {
                        values.push(value);
                    }
                    Ok(values.join(&b' '))
                }
                // The first and the last count of a commit.
                2 => Ok(remote.get(key).await?.unwrap_or(b"0".into())),
                _ => Ok(remote.get(format!("{key}{:010}", FILLED_ROWS - 1)).await?.unwrap_or(b"0".into())),
            }
        });
        let Ok(reply) = read.map(text) else { return Ok(()) };
        self.record(|history| match kind {
            0 | 1 => history.record_list(begun, &reply),
            _ => history.record_count(begun, reply.parse()?),
        })
        .with_context(|| format!("a {} with {policy:?}", ["query", "scan", "get", "get"][usize::from(kind)]))
    }

    fn list(&self, client: &Client) -> Result<String> {
        client.persist(&self.key, || client.read(&self.key, "list"))
    }

    fn record(&self, record: impl FnOnce(&mut History) -> Result<()>) -> Result<()> {
        record(&mut lock(&self.history)).with_context(|| self.key.clone())
    }
}

impl History {
    fn record_count(&mut self, begun: u64, count: u64) -> Result<()> {
        let least = self.seen.iter().rfind(|(at, _)| *at < begun).map_or(0, |(_, count)| *count);
        ensure!(count >= least, "the count is {count}, after a client has seen {least}");
        if self.seen.last().is_none_or(|(_, highest)| count > *highest) {
            self.seen.push((now(), count));
        }
        Ok(())
    }

    fn record_outcome(&mut self, name: u64, outcome: Option<u64>) -> Result<()> {
        let known = *self.outcomes.entry(name).or_insert(outcome);
        ensure!(known == outcome, "command {name} has written the count {known:?}, and also {outcome:?}");
        Ok(())
    }

    /// Takes all values of the partition.
    fn record_list(&mut self, begun: u64, list: &str) -> Result<()> {
        if list.is_empty() {
            return self.record_count(begun, 0);
        }
        let values = Vec::from_iter(list.split(' '));
        let is_whole =
            values.len() == FILLED_ROWS + 2 && values[..=FILLED_ROWS].iter().all(|it| *it == values[0]);
        ensure!(is_whole, "the rows show a part of a command: {list}");
        let count = values[0].parse()?;
        for (name, count) in values[FILLED_ROWS + 1].split(',').zip((1..=count).rev()) {
            self.record_outcome(name.parse()?, Some(count))?;
        }
        self.record_count(begun, count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_stale_repeated_and_refused_commands_are_found() {
        let list = |count: &str, names| count.repeat(FILLED_ROWS + 1) + names;
        let accepts = |next: &str| {
            let mut history = History::default();
            history.record_list(0, &list("2 ", "8,7,")).and(history.record_outcome(5, None)).unwrap();
            history.record_list(u64::MAX, next).is_ok()
        };
        let good = list("3 ", "9,8,7,");
        assert!(accepts(&good));
        for bad in [good.replacen('3', "4", 1), list("1 ", "7,"), list("3 ", "7,8,7,"), list("3 ", "5,8,7,")]
        {
            assert!(!accepts(&bad), "{bad}");
        }
    }
}
