//! Appends that change three rows of a partition, and range reads of it, also from the nearest replica. An append is atomic. It is
//! there once if it was acknowledged, and never if it was refused or rejected.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Mutex;

use anyhow::{Context, Result, bail, ensure};
use logdrive_db::{Position, ReadPolicy};

use crate::client::{Client, has_not_run, text};
use crate::options::Options;
use crate::report::{lock, now, seconds};
use crate::workloads::linearizability::NEVER;
use crate::workloads::load::{Kept, Workload};
use crate::workloads::tags::tags;

/// How many entries `depot` keeps.
const WINDOW: usize = 16;

pub(super) struct Ledgers {
    pub(super) all: Vec<Ledger>,
    /// All appends go through it, so a read at it must see them, even from a copy.
    position: Mutex<Position>,
}

pub(super) struct Ledger {
    pub(super) key: String,
    /// An append's value is its index here.
    pub(super) appends: Mutex<Vec<Append>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Append {
    pub(super) begun: u64,
    pub(super) acknowledged: u64,
    /// The ledger's length after it, if it was acknowledged.
    pub(super) place: Option<usize>,
    /// From this time on nobody may see it: it was refused, or lost in a recovery.
    pub(super) gone: u64,
}

impl Ledgers {
    pub(super) fn new(options: &Options) -> Ledgers {
        let ledger = |tag| Ledger { key: format!("{tag}ledger/"), appends: Mutex::default() };
        Ledgers { all: tags(options).into_iter().map(ledger).collect(), position: Mutex::default() }
    }

    fn nearest(&self, remote: &logdrive_db::Client) -> logdrive_db::Client {
        remote.nearest(&lock(&self.position), None)
    }

    fn append(&self, client: &mut Client, Ledger { key, appends }: &Ledger) -> Result<()> {
        let (verb, gone) = if client.rng.u32(..8) == 0 { ("reject", 0) } else { ("append", NEVER) };
        let value = {
            let mut appends = lock(appends);
            appends.push(Append { begun: now(), acknowledged: NEVER, place: None, gone });
            appends.len() - 1
        };
        let command = format!("{verb} {value}");
        let outcome = client.rows(async |remote| self.nearest(&remote).write(key, &command).await);
        let append = &mut lock(appends)[value];
        match outcome {
            Ok(_) if gone == 0 => bail!("{command} on {key} has succeeded"),
            Ok(reply) => (append.place, append.acknowledged) = (Some(text(reply).parse()?), now()),
            Err(error) if has_not_run(&error) => append.gone = 0,
            Err(_) => {}
        }
        Ok(())
    }
}

impl Workload for Ledgers {
    fn name(&self) -> &'static str {
        "ledgers"
    }

    fn pace(&self) -> (usize, u64) {
        (3, 10)
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        let (ledger, begun) = (&self.all[client.rng.usize(..self.all.len())], now());
        let (how, read) = match client.rng.u32(..5) {
            0 => ("at the leader", client.read(&ledger.key, "list")),
            1 => (
                "nearby",
                client.rows(async |remote| self.nearest(&remote).read(&ledger.key, "list").await.map(text)),
            ),
            _ => return self.append(client, ledger),
        };
        read.map_or(Ok(()), |list| ledger.verify(&list, begun, begun).map(drop).context(how))
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        self.all.iter().try_for_each(|ledger| ledger.audit(client, NEVER, now()).map(drop))
    }

    fn resume(&self, client: &mut Client, kept: Kept<'_>) -> Result<()> {
        *lock(&self.position) = Position::default();
        for ledger in &self.all {
            let length = ledger.audit(client, kept(&ledger.key), now())?;
            for append in lock(&ledger.appends).iter_mut().filter(|it| it.place > Some(length)) {
                append.gone = append.gone.min(now());
            }
            // This brings the new position up to date.
            client.persist(&ledger.key, || {
                client.rows(async |remote| {
                    self.nearest(&remote).with_reads(ReadPolicy::Linearizable).read(&ledger.key, "get").await
                })
            })?;
        }
        Ok(())
    }

    /// If one append was acknowledged before another began, a backup that has the second has the first.
    fn check_restored(&self, client: &mut Client, during: &Range<u64>) -> Result<usize> {
        let (mut count, mut last_in, mut first_out) = (0, (0, ""), (during.end, "the backup"));
        for ledger in &self.all {
            let length = ledger.audit(client, during.start, during.start)?;
            count += length;
            for append in
                lock(&ledger.appends).iter().filter(|it| it.begun < during.end && it.gone > during.start)
            {
                match append.place {
                    Some(place) if place <= length => last_in = last_in.max((append.begun, &ledger.key)),
                    _ => first_out = first_out.min((append.acknowledged, &ledger.key)),
                }
            }
        }
        let [has, lacks] = [last_in, first_out].map(|(time, key)| format!("{key} at {:.4}", seconds(time)));
        ensure!(
            last_in.0 <= first_out.0,
            "it has the append that began on {has}, but not the one that ended on {lacks}"
        );
        Ok(count)
    }

    /// As if a command had written only one of its rows.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        Ok(client.write(&self.all[0].key, "push 999999999").map(drop)?)
    }
}

impl Ledger {
    fn audit(&self, client: &Client, kept: u64, time: u64) -> Result<usize> {
        self.verify(&client.persist(&self.key, || client.read(&self.key, "list"))?, kept, time)
    }

    /// Checks the rows as they were at `time`, which must have what was acknowledged before `kept`. Returns the ledger's length.
    fn verify(&self, list: &str, kept: u64, time: u64) -> Result<usize> {
        verify(&lock(&self.appends), list, kept, time).with_context(|| format!("{} has [{list}]", self.key))
    }
}

fn verify(appends: &[Append], list: &str, kept: u64, time: u64) -> Result<usize> {
    let numbers = list.split_whitespace().map(str::parse).collect::<Result<Vec<usize>, _>>()?;
    let (&length, entries) = numbers.split_first().unwrap_or((&0, &[]));
    ensure!(entries.len() == length.min(WINDOW), "its rows do not fit its length");
    ensure!(BTreeSet::from_iter(entries).len() == entries.len(), "an append has run twice");
    let first = length + 1 - entries.len();
    for (place, value) in (first..).zip(entries) {
        let append = appends.get(*value);
        let fits = append.is_some_and(|it| it.gone > time && it.place.is_none_or(|it| it == place));
        ensure!(fits, "{value} is in place {place}, but was {append:?}");
    }
    for (value, append) in
        appends.iter().enumerate().filter(|(_, it)| it.acknowledged < kept && it.gone > time)
    {
        let at = append.place.and_then(|place| place.checked_sub(first));
        ensure!(
            at.is_none_or(|at| entries.get(at) == Some(&value)),
            "it lacks {value}, which was {append:?}"
        );
    }
    Ok(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNKNOWN: Append = Append { begun: 1, acknowledged: NEVER, place: None, gone: NEVER };
    const APPENDS: [Append; 3] =
        [Append { acknowledged: 5, place: Some(1), ..UNKNOWN }, UNKNOWN, Append { gone: 0, ..UNKNOWN }];

    #[test]
    fn only_unknown_appends_are_optional() {
        for (list, is_right) in [
            ("1 0", true),
            ("2 0 1", true),
            ("1 1", false),
            ("2 1 0", false),
            ("2 0 2", false),
            ("3 0 1 1", false),
            ("2 0", false),
        ] {
            assert_eq!(verify(&APPENDS, list, NEVER, 9).is_ok(), is_right, "{list}");
        }
    }

    #[test]
    fn recovery_may_lose_only_later_appends() {
        assert!(verify(&APPENDS, "", 4, 9).is_ok());
        assert!(verify(&APPENDS, "", 6, 9).is_err());
    }
}
