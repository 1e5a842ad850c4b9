//! A transaction's id and outcome.

use std::fmt;

use super::codec::{Codec, encoded};

encoded! {
    /// Names one attempt of a transaction. Save its text before the commit, and any process can [settle](crate::Database::settle) it.
    #[derive(Copy, Hash, PartialOrd, Ord)]
    pub struct TransactionId {
        domain: u64,
        start: u64,
        /// Random, for each `Database`.
        client: u64,
        sequence: u64,
    }
}

encoded! {
    /// How a transaction has ended.
    #[derive(Copy, Hash)]
    #[non_exhaustive]
    pub enum Outcome {
        /// It has committed with this number.
        Committed(number: u64) = 0,
        /// It has written nothing, and never will.
        Aborted = 1,
        /// It can no longer commit, but may have: its record was swept, or it began before a reopening. Read the data to find out.
        Unknown = 2,
    }
}

impl TransactionId {
    pub(crate) fn parse(text: &str) -> Option<TransactionId> {
        let parts: Option<Vec<u64>> =
            text.split('-').map(|part| u64::from_str_radix(part, 16).ok()).collect();
        let [domain, start, client, sequence] = parts?.try_into().ok()?;
        // A text that was cut short must not name another transaction.
        Some(TransactionId { domain, start, client, sequence }).filter(|id| id.to_string() == text)
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:016x}-{:016x}-{:016x}", self.domain, self.start, self.client, self.sequence)
    }
}
