//! Whether a history is strictly serializable. It uses only what clients have seen, and no commit numbers.
//!
//! It walks through the history, and keeps each state that some order of the running transactions can have reached.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

pub(super) type State = BTreeMap<String, String>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Access {
    Get(String, Option<String>),
    Scan {
        span: Range<String>,
        ascends: bool,
        limit: usize,
        rows: Vec<(String, String)>,
    },
    /// `None` deletes.
    Write(String, Option<String>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Committed,
    /// Its reads must still be a snapshot.
    Aborted,
    Unknown,
}

/// One run of a transaction's program.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    /// It cannot take effect outside this time.
    pub(super) during: Range<u64>,
    pub(super) accesses: Vec<Access>,
    pub(super) fate: Fate,
}

#[derive(Default)]
pub(super) struct History {
    pub(super) begun: u64,
    pub(super) initial: State,
    pub(super) attempts: Vec<Attempt>,
}

/// A state, and the running attempts that have yet to take their place in the order.
type Candidate = (State, BTreeSet<usize>);

impl Attempt {
    pub(super) fn writes(&self) -> impl Iterator<Item = (&String, Option<&String>)> {
        self.accesses.iter().filter(|_| self.fate != Fate::Aborted).filter_map(|access| match access {
            Access::Write(key, value) => Some((key, value.as_ref())),
            _ => None,
        })
    }

    /// The state with its writes, if all its reads fit.
    fn replay(&self, state: &State) -> Option<State> {
        let mut state = state.clone();
        for access in &self.accesses {
            match access {
                Access::Get(key, value) => (state.get(key) == value.as_ref()).then_some(())?,
                Access::Scan { span, ascends, limit, rows } => {
                    let mut all = Vec::from_iter(state.range(span.clone()));
                    if !ascends {
                        all.reverse();
                    }
                    all.into_iter().take(*limit).eq(rows.iter().map(|row| (&row.0, &row.1))).then_some(())?;
                }
                Access::Write(key, Some(value)) => _ = state.insert(key.clone(), value.clone()),
                Access::Write(key, None) => _ = state.remove(key),
            }
        }
        Some(state)
    }
}

impl History {
    pub(super) fn verify(&self) -> Result<()> {
        self.walk(|_, _| {})
    }

    /// A backup has all that had ended by some moment `during` it, and each running transaction wholly or not at all.
    pub(super) fn verify_backup(&self, during: &Range<u64>, restored: &State) -> Result<()> {
        let mut is_found = false;
        self.walk(|time, state| {
            is_found |= time.start <= during.end && during.start <= time.end && state == restored;
        })?;
        ensure!(is_found, "at no time in {during:?} can the transactions have left {restored:?}");
        Ok(())
    }

    /// A recovery may tear transactions. But it invents nothing, and undoes no write that had ended before `kept`.
    pub(super) fn verify_recovered(&self, key: &str, value: Option<&String>, kept: u64) -> Result<()> {
        let writes = self
            .attempts
            .iter()
            .filter_map(|attempt| Some((attempt, attempt.writes().filter(|write| write.0 == key).last()?.1)));
        let safe = writes.clone().filter(|(it, _)| it.fate == Fate::Committed && it.during.end < kept);
        let latest = safe.map(|(it, _)| it.during.start).max();
        let is_initial = latest.is_none() && (value == self.initial.get(key) || kept < self.begun);
        let is_written =
            writes.clone().any(|(it, written)| written == value && Some(it.during.end) >= latest);
        ensure!(
            is_initial || is_written,
            "{key} is {value:?}, but must have the write at {latest:?} or a later one"
        );
        Ok(())
    }

    /// Calls `visit` with each state that is possible between two events.
    fn walk(&self, mut visit: impl FnMut(Range<u64>, &State)) -> Result<()> {
        let ends = |(at, it): (usize, &Attempt)| [(it.during.start, false, at), (it.during.end, true, at)];
        let events = BTreeSet::from_iter(self.attempts.iter().enumerate().flat_map(ends));
        let (mut candidates, mut since) = (BTreeSet::from([(self.initial.clone(), BTreeSet::new())]), 0);
        for (time, is_end, at) in events {
            candidates.iter().for_each(|(state, _)| visit(since..time, state));
            since = time;
            let attempt = &self.attempts[at];
            let may_end = |waiting: &BTreeSet<usize>| !waiting.contains(&at) || attempt.fate == Fate::Unknown;
            ensure!(
                candidates.iter().any(|(_, waiting)| may_end(waiting)),
                "no serial order has a place for {attempt:?}\nin states such as {:?}\nbeside {:?}",
                candidates.first().map(|(state, _)| state),
                Vec::from_iter(
                    self.attempts
                        .iter()
                        .filter(|it| it.during.start < time && it.during.end > attempt.during.start)
                        .take(10)
                ),
            );
            let next = candidates.into_iter().filter(|it| may_end(&it.1)).map(|(state, mut waiting)| {
                _ = if is_end { waiting.remove(&at) } else { waiting.insert(at) };
                (state, waiting)
            });
            candidates = if is_end { next.collect() } else { self.reachable(next.collect()) };
        }
        candidates.iter().for_each(|(state, _)| visit(since..u64::MAX, state));
        Ok(())
    }

    fn reachable(&self, mut open: Vec<Candidate>) -> BTreeSet<Candidate> {
        let mut found = BTreeSet::new();
        while let Some((state, mut waiting)) = open.pop() {
            let fitting = waiting.iter().filter_map(|at| Some((*at, self.attempts[*at].replay(&state)?)));
            let (readers, writers): (Vec<_>, Vec<_>) =
                fitting.partition(|(at, _)| self.attempts[*at].writes().next().is_none());
            // A reader gains nothing from a later place.
            readers.iter().for_each(|(at, _)| _ = waiting.remove(at));
            if found.insert((state, waiting.clone())) {
                open.extend(writers.into_iter().map(|(at, state)| (state, &waiting - &BTreeSet::from([at]))));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row is a letter and a digit.
    fn rows(text: &str) -> impl Iterator<Item = (String, String)> {
        text.split_terminator(',').map(|row| (row[..1].into(), row[1..].into()))
    }

    /// Each attempt is its start, its end and its fate, and then its reads, writes, and scans of up to two rows.
    fn history(text: &str) -> History {
        let access = |word: &str| {
            let value = word.get(2..).filter(|it| !it.is_empty()).map(String::from);
            match &word[..1] {
                "r" => Access::Get(word[1..2].into(), value),
                "w" => Access::Write(word[1..2].into(), value),
                way => Access::Scan {
                    span: "a".into().."d".into(),
                    ascends: way == ">",
                    limit: 2,
                    rows: rows(&word[1..]).collect(),
                },
            }
        };
        let attempt = |text: &str| Attempt {
            during: text[..1].parse().unwrap()..text[1..2].parse().unwrap(),
            fate: [Fate::Committed, Fate::Aborted, Fate::Unknown]["+-?".find(&text[2..3]).unwrap()],
            accesses: text[4..].split(' ').map(access).collect(),
        };
        History {
            begun: 0,
            initial: rows("x0,y0").collect(),
            attempts: text.split("; ").map(attempt).collect(),
        }
    }

    #[test]
    fn each_anomaly_fails_and_its_legal_twin_passes() {
        for (anomaly, wrong, right) in [
            ("lost update", "13+ rx0 wx1; 24+ rx0 wx2", "13+ rx2 wx1; 24+ rx0 wx2"),
            ("write skew", "13+ rx0 wy1; 24+ ry0 wx1", "13+ rx0 wy1; 24- ry0 wx1"),
            ("phantom", "13+ > wa1; 24+ > wb1", "13+ >b1 wa1; 24+ > wb1"),
            ("stale read", "12+ wx1; 34+ rx0", "14+ wx1; 23+ rx0"),
            ("read of the future", "12+ rx1; 34+ wx1", "14+ rx1; 23+ wx1"),
            ("aborted read", "12- wx1; 34+ rx1", "12? wx1; 34+ rx1"),
            ("torn snapshot", "14+ wx1 wy1; 23- rx1 ry0", "14+ wx1 wy1; 23- rx1 ry1"),
            ("late commit", "12? wx1; 34+ rx0; 56+ rx1", "12? wx1; 34+ rx0; 56+ rx0"),
            ("long fork", "19+ wx1; 19+ wy1; 19+ rx1 ry0; 19+ rx0 ry1", "19+ wx1; 19+ wy1; 19+ rx0 ry1"),
            ("own delete", "12+ wx rx0", "12+ wx rx"),
            ("skipped row", "12+ wa1 wb1 wc1 <c1,a1", "12+ wa1 wb1 wc1 <c1,b1"),
        ] {
            assert!(history(wrong).verify().is_err(), "{anomaly}");
            history(right).verify().expect(anomaly);
        }
    }

    #[test]
    fn backup_has_whole_transactions_of_its_time() {
        let history = history("12+ wx1 wy1; 36+ wx2 wy2; 78+ wx3 wy3");
        let passes = |state| history.verify_backup(&(4..5), &rows(state).collect()).is_ok();
        assert_eq!(
            ["x0,y0", "x1,y1", "x2,y1", "x2,y2", "x3,y3"].map(passes),
            [false, true, false, true, false]
        );
    }

    #[test]
    fn recovery_loses_only_late_writes_and_reveals_no_aborted_one() {
        let history = history("12+ wx1; 45+ wx2; 67- wx3");
        let passes = |value: &str| history.verify_recovered("x", Some(&value.into()), 3).is_ok();
        assert_eq!(["0", "1", "2", "3"].map(passes), [false, true, true, false]);
    }
}
