//! What the operations of one request share.

use logdrive_db::{Error, Rows, RowsMut};

use super::metrics::{Event, SERIES};
use crate::format::codec::{Codec, FORMAT};
use crate::format::keys::Domain;
use crate::format::requests::Answer;

pub(super) struct Batch {
    pub(super) domain: Domain,
    /// Read and written so far.
    pub(super) work_bytes: usize,
    pub(super) events: [u64; SERIES.len()],
    /// For encoding values.
    pub(super) buffer: Vec<u8>,
}

/// Why an operation ends early. Only `Failed` concerns the others of its request.
pub(super) enum Stop {
    TooOld,
    Unreadable,
    Failed(Error),
}

pub(super) type Step<T = Answer> = Result<T, Stop>;

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Failed(error)
    }
}

pub(super) fn malformed() -> Error {
    Error::rejected("this is no request of logdrive-txn; use its `Database`")
}

impl Batch {
    pub(super) fn count(&mut self, event: Event) {
        self.events[event as usize] += 1;
    }

    pub(super) fn floor(&self, rows: &Rows<'_>) -> Step<u64> {
        Ok(rows.number(self.domain.floor_slot())?)
    }

    pub(super) fn check_floor(&self, rows: &Rows<'_>, start: u64) -> Step<()> {
        if start < self.floor(rows)? { Err(Stop::TooOld) } else { Ok(()) }
    }

    pub(super) fn decode<T: Codec>(&mut self, value: &[u8]) -> Step<T> {
        self.work_bytes += value.len();
        T::decode(value).ok_or(Stop::Unreadable)
    }

    pub(super) fn load<T: Codec>(&mut self, rows: &Rows<'_>, row: &[u8]) -> Step<Option<T>> {
        rows.get(row)?.map(|value| self.decode(&value)).transpose()
    }

    /// Returns the size of the row.
    pub(super) fn store(&mut self, rows: &mut RowsMut<'_>, row: &[u8], value: &impl Codec) -> Step<u64> {
        self.buffer.clear();
        self.buffer.push(FORMAT);
        value.put(&mut self.buffer);
        rows.put(row, &self.buffer)?;
        self.work_bytes += row.len() + self.buffer.len();
        Ok((row.len() + self.buffer.len()) as u64)
    }
}
