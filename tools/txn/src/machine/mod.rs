//! The machine. `reads` and `writes` act on keys, and `domain` on the counter, outcomes and floors.

mod batch;
mod domain;
pub(crate) mod metrics;
mod reads;
mod writes;

use std::sync::{Arc, Mutex, PoisonError};

use futures_channel::mpsc;
use logdrive_db::{Error, Machine, Rows, RowsMut};

use self::batch::{Batch, Step, Stop, malformed};
use self::metrics::{Event, Metrics};
use crate::format::codec::Codec;
use crate::format::keys::{Domain, head_of};
use crate::format::requests::{Answer, Class, Header, OPERATIONS_MAX, OnCounter, OnKey, Operation, Reply};
use crate::format::rows::{Counter, KEY_BYTES_MAX};

/// After this much, a request's other operations are sent again. With one more, it stays within a command's limit.
const WORK_BYTES_MAX: usize = 4 << 20;
/// Readers ask again, so further requests for help can be dropped.
pub(crate) const BLOCKED_READS_MAX: usize = 1_024;

/// The machine of [`server`](crate::server).
#[doc(hidden)]
#[derive(Debug)]
pub struct Versions {
    pub(crate) metrics: Arc<Metrics>,
    blocked_reads: Mutex<mpsc::Sender<BlockedRead>>,
}

/// A read that waits for a lock, by an account that may not end it.
#[derive(Debug)]
pub(crate) struct BlockedRead {
    pub(crate) domain: Domain,
    pub(crate) key: Vec<u8>,
    pub(crate) start: u64,
}

/// The range, as a request finds it.
struct Arrival<'a> {
    header: Header,
    operations: &'a [u8],
    is_in_doubt: bool,
    reply: Reply,
}

impl<'a> Arrival<'a> {
    fn new(request: &'a [u8], rows: &Rows<'_>) -> Result<Arrival<'a>, Error> {
        let ((header, operations), (from, end)) =
            (Header::split(request).ok_or_else(malformed)?, rows.bounds());
        let reply = Reply { from: from.into(), end: end.map(Vec::from), answers: Vec::new() };
        Ok(Arrival {
            is_in_doubt: rows.doubt(header.domain.floor_slot())?.is_some(),
            header,
            operations,
            reply,
        })
    }
}

impl Versions {
    pub(crate) fn new() -> (Versions, mpsc::Receiver<BlockedRead>) {
        let (sender, receiver) = mpsc::channel(BLOCKED_READS_MAX);
        (Versions { metrics: Arc::default(), blocked_reads: Mutex::new(sender) }, receiver)
    }

    fn answer(
        &self,
        arrival: Arrival<'_>,
        mut run: impl FnMut(&mut Batch, &[u8], Operation) -> Step,
    ) -> Result<Vec<u8>, Error> {
        let Arrival { header: Header { class, domain }, mut operations, is_in_doubt, mut reply } = arrival;
        let mut batch = Batch { domain, work_bytes: 0, events: Default::default(), buffer: Vec::new() };
        let mut row = Vec::new();
        while !operations.is_empty() {
            let operation = Operation::take(&mut operations)
                .filter(|it| it.class() == class && reply.answers.len() < OPERATIONS_MAX)
                .filter(|it| !matches!(it, Operation::Key { key, .. } if key.len() > KEY_BYTES_MAX))
                .ok_or_else(malformed)?;
            row.clear();
            operation.put_row(domain, &mut row);
            let is_here = reply.from <= row && reply.end.as_ref().is_none_or(|end| row < *end);
            let reopens =
                matches!(operation, Operation::Range { .. } | Operation::Counter(OnCounter::Jump { .. }));
            let answer = if !is_here || batch.work_bytes > WORK_BYTES_MAX {
                Answer::Again
            } else if is_in_doubt && !reopens {
                Answer::InDoubt
            } else {
                match run(&mut batch, &row, operation) {
                    Ok(answer) => answer,
                    Err(Stop::TooOld) => Answer::TooOld,
                    Err(Stop::Unreadable) => Answer::Unreadable,
                    Err(Stop::Failed(error)) => return Err(error),
                }
            };
            match answer {
                Answer::Conflict => batch.count(Event::Conflict),
                Answer::Claimed(_) if class != Class::Query => batch.count(Event::Conflict),
                Answer::Locked { .. } => batch.count(Event::LockWait),
                Answer::TooOld => batch.count(Event::TooOld),
                Answer::InDoubt => batch.count(Event::InDoubt),
                _ => {}
            }
            reply.answers.push(answer);
        }
        batch.events.into_iter().enumerate().for_each(|(series, count)| self.metrics.add(series, count));
        Ok(reply.encode())
    }
}

impl Machine for Versions {
    const NAME: &'static str = "logdrive-txn";
    const WHOLE_RANGE: bool = true;

    fn apply(&self, _: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        let arrival = Arrival::new(command, rows)?;
        let (domain, mut counter) = (arrival.header.domain, None);
        let reply = self.answer(arrival, |batch, row, operation| match operation {
            Operation::Key { action, .. } => writes::apply(batch, rows, row, action),
            Operation::Counter(action) => domain::on_counter(batch, rows, row, action, &mut counter),
            Operation::Range { action, .. } => domain::on_range(batch, rows, action),
            Operation::Decide { id, number } => domain::decide(batch, rows, row, id, number),
            Operation::Scan(_) | Operation::Outcome(_) => Err(malformed().into()),
        })?;
        if let Some(counter) = counter {
            rows.put(&domain.counter(), &counter.encode())?;
        }
        Ok(reply)
    }

    fn query(&self, _: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        let mut known: Option<Counter> = None;
        self.answer(Arrival::new(query, rows)?, |batch, row, operation| match operation {
            _ if operation.class() != Class::Query => Err(malformed().into()),
            Operation::Key { key, action: OnKey::Help { start } } => {
                let mut queue = self.blocked_reads.lock().unwrap_or_else(PoisonError::into_inner);
                let _ = queue.try_send(BlockedRead { domain: batch.domain, key, start });
                Ok(Answer::Done)
            }
            Operation::Key { action, .. } => reads::query(batch, rows, row, action),
            Operation::Counter(action) => {
                let counter = match known {
                    Some(counter) => counter,
                    None => *known.insert(batch.load(rows, row)?.unwrap_or_default()),
                };
                Ok(if action == OnCounter::Start {
                    Answer::Number(counter.current.number)
                } else {
                    Answer::Counter(counter)
                })
            }
            Operation::Range { .. } => domain::range_state(batch, rows),
            Operation::Scan(scan) => reads::scan(batch, rows, scan),
            Operation::Outcome(id) | Operation::Decide { id, .. } => {
                Ok(domain::outcome(batch, rows, row, id)?.map_or(Answer::Done, Answer::Outcome))
            }
        })
    }

    fn partition<'k>(&self, row: &'k [u8]) -> &'k [u8] {
        head_of(row).unwrap_or(row)
    }

    fn version_of(&self, command: &[u8]) -> Option<u32> {
        class_of(command).map(|_| 0)
    }

    fn may_grow(&self, command: &[u8]) -> bool {
        class_of(command) == Some(Class::Grow)
    }

    /// A short operation on a key may rewrite large values.
    fn is_costly(&self, command: &[u8]) -> bool {
        let Some((Header { class: Class::Finish, .. }, mut rest)) = Header::split(command) else {
            return true;
        };
        let mut operations = std::iter::from_fn(|| Operation::take(&mut rest)).take(OPERATIONS_MAX);
        operations.any(|it| matches!(it, Operation::Key { .. }))
    }

    fn needs_admin(command: &[u8]) -> bool {
        class_of(command) == Some(Class::Admin)
    }
}

fn class_of(command: &[u8]) -> Option<Class> {
    Header::split(command).map(|(header, _)| header.class)
}
