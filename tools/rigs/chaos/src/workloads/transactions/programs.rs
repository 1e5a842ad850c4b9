//! What the transactions do. Each value is a number and the id of its writer, so no two are equal.

use std::ops::Range;

use fastrand::Rng;
use logdrive_txn::{Error, Transaction};
use serde::{Deserialize, Serialize};

use super::history::Access;
use crate::client::text;

/// An insert finds room only if the span has fewer rows.
const BOOKINGS_MAX: usize = 3;

/// The keys of one history.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Keys {
    /// Far apart, and so mostly in different ranges.
    pub(super) accounts: Vec<String>,
    /// The keys that `span` may have. Ranges are split among them.
    pub(super) slots: Vec<String>,
    span: Range<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Program {
    Transfer,
    /// Reads two accounts and writes one: the shape of write skew.
    Withdrawal,
    /// Scans the span, and then inserts into it or deletes from it.
    Booking,
    /// Writes two accounts without reading them.
    Reset,
    /// Reads everything.
    Audit,
}

/// A transaction, and what it has read and written.
pub(super) struct Recorder {
    pub(super) transaction: Transaction,
    pub(super) accesses: Vec<Access>,
}

impl Keys {
    /// The span lies around the start of the tag with this index, which is at least 1.
    pub(super) fn new(tags: &[&str], at: usize) -> Keys {
        let (low, high) = (tags[at - 1], tags[at]);
        Keys {
            accounts: tags.iter().step_by(tags.len() / 4).map(|tag| format!("{tag}account{at}")).collect(),
            slots: (0..4).flat_map(|slot| [format!("{low}slot{slot}"), format!("{high}{slot}")]).collect(),
            span: format!("{low}slot")..format!("{high}9"),
        }
    }
}

impl Program {
    pub(super) fn draw(rng: &mut Rng) -> Program {
        match rng.u32(..12) {
            0..3 => Program::Transfer,
            3..6 => Program::Withdrawal,
            6..9 => Program::Booking,
            9 => Program::Reset,
            _ => Program::Audit,
        }
    }
}

impl Recorder {
    pub(super) async fn run(&mut self, program: Program, keys: &Keys, mut rng: Rng) -> Result<(), Error> {
        let (mut accounts, amount) = (keys.accounts.clone(), rng.i64(1..50));
        rng.shuffle(&mut accounts);
        let pair = &accounts[..2];
        match program {
            Program::Transfer => {
                let balances = self.get(pair).await?;
                self.write(&pair[0], Some(balances[0] - amount))?;
                self.write(&pair[1], Some(balances[1] + amount))
            }
            Program::Withdrawal => {
                let (own, other) = (self.get(&pair[..1]).await?[0], self.get(&pair[1..]).await?[0]);
                self.write(&pair[0], Some(if own + other >= amount { own - amount } else { own + amount }))
            }
            Program::Booking => {
                match self.scan(keys, rng.bool(), BOOKINGS_MAX).await?.get(BOOKINGS_MAX - 1) {
                    Some(key) => self.write(key, None)?,
                    None => self.write(&keys.slots[rng.usize(..keys.slots.len())], Some(amount))?,
                }
                self.scan(keys, rng.bool(), 1).await.map(drop)
            }
            Program::Reset => pair.iter().try_for_each(|key| self.write(key, Some(amount))),
            Program::Audit => {
                self.get(&accounts).await?;
                self.scan(keys, rng.bool(), usize::MAX).await.map(drop)
            }
        }
    }

    async fn get(&mut self, keys: &[String]) -> Result<Vec<i64>, Error> {
        let values =
            Vec::from_iter(self.transaction.get_many(keys).await?.into_iter().map(|it| it.map(text)));
        self.accesses
            .extend(keys.iter().zip(&values).map(|(key, value)| Access::Get(key.clone(), value.clone())));
        let number = |value: Option<String>| value?.split(' ').next()?.parse().ok();
        Ok(values.into_iter().map(|value| number(value).unwrap_or(0)).collect())
    }

    /// Returns the keys.
    async fn scan(
        &mut self,
        Keys { span, .. }: &Keys,
        ascends: bool,
        limit: usize,
    ) -> Result<Vec<String>, Error> {
        let rows = match ascends {
            true => self.transaction.scan(&span.start, Some(span.end.as_bytes()), limit).await?,
            false => self.transaction.scan_back(&span.start, Some(span.end.as_bytes()), limit).await?,
        };
        let rows = Vec::from_iter(rows.into_iter().map(|(key, value)| (text(key), text(value))));
        self.accesses.push(Access::Scan { span: span.clone(), ascends, limit, rows: rows.clone() });
        Ok(rows.into_iter().map(|(key, _)| key).collect())
    }

    fn write(&mut self, key: &str, number: Option<i64>) -> Result<(), Error> {
        let value = number.map(|number| format!("{number} {}", self.transaction.id()));
        match &value {
            Some(value) => self.transaction.put(key, value)?,
            None => self.transaction.delete(key)?,
        }
        self.accesses.push(Access::Write(key.to_owned(), value));
        Ok(())
    }
}
