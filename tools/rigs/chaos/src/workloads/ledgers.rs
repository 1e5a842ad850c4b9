//! Transactions and scripts that append to a list, add to a sorted set and count, all at once.
//!
//! An acknowledged append is in its ledger once, at the position that it was told, and a refused one never. As ledgers only grow,
//! they also show whether a backup is a consistent cut.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use anyhow::{Context, Result, bail, ensure};

use super::load::Workload;
use super::tags::tags;
use crate::client::{Client, Outcome, Reply, command};
use crate::options::Options;
use crate::report::{lock, now, seconds};

const SCRIPT: &str = "return {redis.call('rpush', KEYS[1], ARGV[1]), redis.call('zadd', KEYS[2], ARGV[1], ARGV[1]), \
    redis.call('incr', KEYS[3]), redis.call('pexpireat', KEYS[1], ARGV[2])}";

/// The deadline of each list, in the year 2100.
const DEADLINE_MS: i64 = 4_102_444_800_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// The length of the ledger with it.
    At(usize),
    Refused,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Append {
    ledger: usize,
    begun: u64,
    ended: u64,
    fate: Fate,
}

/// By id.
type Appends = BTreeMap<i64, Append>;

pub(crate) struct Ledgers {
    tags: Vec<String>,
    next_id: AtomicI64,
    appends: Mutex<Appends>,
    /// What the final check has read.
    finals: Mutex<Vec<Vec<i64>>>,
}

impl Ledgers {
    pub(crate) fn new(options: &Options) -> Ledgers {
        Ledgers {
            tags: tags(options),
            next_id: AtomicI64::new(1),
            appends: Mutex::default(),
            finals: Mutex::default(),
        }
    }

    fn keys(&self, ledger: usize) -> [String; 3] {
        ["ledger", "ranks", "length"].map(|name| format!("{}{name}", self.tags[ledger]))
    }

    /// Returns the outcome, and the length that a WATCH has fixed.
    fn append(&self, client: &mut Client, ledger: usize, id: i64) -> (Outcome, Option<i64>) {
        let (tag, [list, ranks, count]) = (&self.tags[ledger], self.keys(ledger));
        let commands = [
            command!["RPUSH", list, id],
            command!["ZADD", ranks, id, id],
            command!["INCR", count],
            command!["PEXPIREAT", list, DEADLINE_MS],
        ];
        match client.rng.u32(..3) {
            0 => (client.transaction(tag, &commands), None),
            1 => (client.call(tag, command!["EVAL", SCRIPT, 3, list, ranks, count, id, DEADLINE_MS]), None),
            _ => {
                let watched = client.pipeline(tag, &[command!["WATCH", count], command!["GET", count]]);
                let [Outcome::Done(_), Outcome::Done(length)] = &watched[..] else {
                    client.disconnect();
                    return (Outcome::Refused("WATCH failed".to_owned()), None);
                };
                let outcome = client.watched_transaction(&commands);
                if outcome.reply().is_none() {
                    client.disconnect();
                }
                (outcome, Some(length.number().unwrap_or(0)))
            }
        }
    }

    fn read_all(&self, client: &mut Client) -> Result<Vec<Vec<i64>>> {
        (0..self.tags.len()).map(|ledger| self.read(client, ledger)).collect()
    }

    fn read(&self, client: &mut Client, ledger: usize) -> Result<Vec<i64>> {
        let [list, ranks, count] = self.keys(ledger);
        let reads = [
            command!["LRANGE", list, 0, -1],
            command!["ZRANGE", ranks, 0, -1],
            command!["GET", count],
            command!["PEXPIRETIME", list],
        ];
        let replies = client.insist(&self.tags[ledger], &reads)?;
        let ids = replies[0].numbers().with_context(|| format!("{list} is {:?}", replies[0]))?;
        let mut sorted = ids.clone();
        sorted.sort_unstable();
        let (length, counted) = (ids.len() as i64, replies[2].number().unwrap_or(0));
        ensure!(
            Some(sorted) == replies[1].numbers() && counted == length,
            "a transaction took effect in part: {list} has {length} ids, {ranks} has {}, and {count} is {counted}",
            replies[1].items().len()
        );
        ensure!(
            length == 0 || replies[3] == Reply::Integer(DEADLINE_MS),
            "{list} expires at {:?}",
            replies[3]
        );
        Ok(ids)
    }
}

impl Workload for Ledgers {
    fn name(&self) -> &'static str {
        "ledgers"
    }

    fn pace(&self) -> (usize, u64) {
        (3, 6)
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        // Half of the time, all clients contend for one ledger.
        let hot = (now() / 500_000_000) as usize % self.tags.len();
        let ledger = if client.rng.bool() { hot } else { client.rng.usize(..self.tags.len()) };
        let (id, begun) = (self.next_id.fetch_add(1, Ordering::Relaxed), now());
        let (outcome, watched) = self.append(client, ledger, id);
        let fate = match (&outcome, outcome.reply().and_then(Reply::numbers).as_deref()) {
            (_, Some(&[length, 1, count, 1])) if length == count => Fate::At(length as usize),
            (Outcome::Refused(_), _) => Fate::Refused,
            (Outcome::Done(Reply::Nil), _) if watched.is_some() => Fate::Refused,
            _ => Fate::Unknown,
        };
        lock(&self.appends).insert(id, Append { ledger, begun, ended: now(), fate });
        match (fate, watched) {
            (Fate::Unknown, _) if outcome.reply().is_some() => bail!("append {id} got {outcome:?}"),
            (Fate::At(length), Some(before)) if length as i64 != before + 1 => {
                bail!("WATCH missed a change: append {id} watched length {before}, and made it {length}")
            }
            _ => Ok(()),
        }
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        let mut finals = lock(&self.finals);
        *finals = self.read_all(client)?;
        check_ledgers(&lock(&self.appends), &finals)
    }

    /// Undoes an acknowledged append in all three keys, which the check must notice.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        let appends = lock(&self.appends);
        let acknowledged = appends.iter().find(|(_, append)| matches!(append.fate, Fate::At(_)));
        let (id, append) = acknowledged.context("nothing was appended yet")?;
        let (tag, [list, ranks, count]) = (&self.tags[append.ledger], self.keys(append.ledger));
        client
            .insist(
                tag,
                &[command!["LREM", list, 0, id], command!["ZREM", ranks, id], command!["DECR", count]],
            )
            .map(drop)
    }

    /// The final check comes first.
    fn check_restored(&self, client: &mut Client, during: &Range<u64>) -> Result<usize> {
        let restored = self.read_all(client)?;
        check_cut(&lock(&self.appends), &lock(&self.finals), &restored, during)?;
        Ok(restored.iter().map(Vec::len).sum())
    }
}

fn check_ledgers(appends: &Appends, ledgers: &[Vec<i64>]) -> Result<()> {
    for (id, append) in appends {
        let Fate::At(length) = append.fate else { continue };
        let found = ledgers[append.ledger].get(length - 1);
        ensure!(
            found == Some(id),
            "append {id} was acknowledged as {append:?}, but that place has {found:?}"
        );
    }
    let mut positions = BTreeMap::new();
    for (ledger, ids) in ledgers.iter().enumerate() {
        let mut latest_begin = 0;
        for (position, id) in ids.iter().enumerate() {
            let append =
                appends.get(id).filter(|append| append.ledger == ledger && append.fate != Fate::Refused);
            let append = append
                .with_context(|| format!("ledger {ledger} has {id}, which was {:?}", appends.get(id)))?;
            ensure!(positions.insert(id, position).is_none(), "append {id} was executed twice");
            ensure!(
                append.fate == Fate::Unknown || append.ended >= latest_begin,
                "append {id} is behind one that began after it was acknowledged"
            );
            latest_begin = latest_begin.max(append.begun);
        }
    }
    Ok(())
}

fn check_cut(
    appends: &Appends,
    finals: &[Vec<i64>],
    restored: &[Vec<i64>],
    during: &Range<u64>,
) -> Result<()> {
    for (ledger, (all, part)) in finals.iter().zip(restored).enumerate() {
        ensure!(
            all.starts_with(part),
            "the {} ids of ledger {ledger} are not the first of its {}",
            part.len(),
            all.len()
        );
    }
    let latest = restored.iter().flatten().filter_map(|id| appends.get(id)).map(|append| append.begun).max();
    let cut = latest.unwrap_or(0).max(during.start);
    ensure!(cut <= during.end, "the backup has an append from {:.3} s, after it had ended", seconds(cut));
    for (id, append) in appends {
        let is_missing = matches!(append.fate, Fate::At(length) if length > restored[append.ledger].len());
        ensure!(
            !is_missing || append.ended >= cut,
            "the backup is from {:.3} s or later, but lacks append {id} to ledger {}, acknowledged at {:.3} s",
            seconds(cut),
            append.ledger,
            seconds(append.ended)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Append N runs from 10 N to 10 N + 5.
    fn appends(fates: &[(usize, Fate)]) -> Appends {
        let append = |(id, &(ledger, fate)): (u64, &(usize, Fate))| {
            (id as i64, Append { ledger, begun: id * 10, ended: id * 10 + 5, fate })
        };
        (1_u64..).zip(fates).map(append).collect()
    }

    #[test]
    fn lost_repeated_or_refused_append_is_a_violation() {
        let appends = appends(&[(0, Fate::At(1)), (0, Fate::Unknown), (0, Fate::Refused)]);
        let is_valid = |ids: &[i64]| check_ledgers(&appends, &[ids.to_vec()]).is_ok();
        assert!(is_valid(&[1]) && is_valid(&[1, 2]));
        for ids in [&[][..], &[2, 1], &[1, 2, 2], &[1, 3], &[1, 4]] {
            assert!(!is_valid(ids), "{ids:?}");
        }
    }

    #[test]
    fn append_before_an_earlier_one_is_a_violation() {
        assert!(check_ledgers(&appends(&[(0, Fate::At(2)), (0, Fate::At(1))]), &[vec![2, 1]]).is_err());
    }

    #[test]
    fn backup_must_be_a_cut_from_its_time() {
        let appends = appends(&[(0, Fate::At(1)), (1, Fate::At(1)), (0, Fate::At(2))]);
        let is_cut = |first: &[i64], second: &[i64], during| {
            check_cut(&appends, &[vec![1, 3], vec![2]], &[first.to_vec(), second.to_vec()], &during).is_ok()
        };
        assert!(is_cut(&[1], &[], 18..40) && is_cut(&[1, 3], &[2], 18..40));
        assert!(!is_cut(&[1, 3], &[], 18..40), "it has a later append without an earlier one");
        assert!(!is_cut(&[], &[], 18..40), "it is older than its beginning");
        assert!(!is_cut(&[1, 3], &[2], 18..28), "it is newer than its end");
        assert!(!is_cut(&[3], &[2], 0..40), "it is no prefix");
    }
}
