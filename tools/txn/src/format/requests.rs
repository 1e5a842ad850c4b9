//! Requests and replies. A request is a batch of operations, each of which may run late or twice.

use super::codec::{Codec, FORMAT, encoded};
use super::id::{Outcome, TransactionId};
use super::keys::{Domain, Span};
use super::rows::{Claim, Count, Counter, Owner, Version, Write};

/// It keeps a command's reply within its limit.
pub(crate) const OPERATIONS_MAX: usize = 1_024;

encoded! {
    /// What a node must know before it runs a request. All operations of a request have the same.
    #[derive(Copy, PartialOrd, Ord)]
    pub(crate) enum Class {
        Query = 0,
        /// Refused while disks are nearly full.
        Grow = 1,
        Finish = 2,
        Admin = 3,
    }
}

encoded! {
    pub(crate) enum Operation {
        Key { key: Vec<u8>, action: OnKey } = 0,
        Counter(action: OnCounter) = 1,
        /// Acts on the range that has `row`, also in doubt, and reports its state.
        Range { row: Vec<u8>, action: OnRange } = 2,
        Scan(scan: Scan) = 3,
        Outcome(id: TransactionId) = 4,
        /// Commits with `number`, or aborts without, unless there is an outcome.
        Decide { id: TransactionId, number: Option<u64> } = 5,
    }
}

encoded! {
    pub(crate) enum OnKey {
        /// With the outcome of a lock, a reader passes it without a write.
        Get { start: u64, ended: Option<(TransactionId, Outcome)> } = 0,
        Check { id: TransactionId, number: u64 } = 1,
        /// The time of the key's range.
        Time = 2,
        /// Asks the node to end an expired lock, for a reader that may not write.
        Help { start: u64 } = 3,
        Lock { owner: Owner, write: Write } = 4,
        Unlock { id: TransactionId, outcome: Outcome } = 5,
        Claim { ticket: TransactionId } = 6,
        Release { ticket: TransactionId } = 7,
        /// Removes what is below the range's floor, and reports a lock that is.
        Prune = 8,
        /// Whether the key is claimed by this ticket, and free of locks.
        CheckClaim { ticket: TransactionId } = 9,
    }
}

encoded! {
    pub(crate) enum OnCounter {
        Start = 0,
        Inspect = 1,
        Increment { start: u64 } = 2,
        Borrow { bytes: u64 } = 3,
        /// Answers with the counter if the sender is to sweep now.
        PlanSweep { retention_ms: u64 } = 4,
        RenewLease = 5,
        EndSweep { target: Count } = 6,
        /// Goes beyond any number that a recovery can have lost. `seen` is the highest that any range knows.
        Jump { seen: u64 } = 7,
    }
}

encoded! {
    #[derive(Copy)]
    pub(crate) enum OnRange {
        Inspect = 0,
        Raise { floor: u64 } = 1,
        /// Raises the floor, and deletes the outcomes below it.
        Forget { floor: u64 } = 2,
        Clear { doubt: u64, floor: u64 } = 3,
        /// Clears the doubt if the range lies outside the domain.
        ClearOutside = 4,
    }
}

encoded! {
    pub(crate) struct Scan {
        span: Span,
        is_descending: bool,
        limit: u64,
        filter: Filter,
    }
}

encoded! {
    #[derive(Copy)]
    pub(crate) enum Filter {
        /// The keys with a value, or those that have changed after `since`.
        Read { start: u64, since: Option<u64> } = 0,
        /// The keys that do not pass [`OnKey::Check`].
        Check { id: TransactionId, number: u64 } = 1,
        /// The keys that may need [`OnKey::Prune`].
        Sweep = 2,
    }
}

encoded! {
    pub(crate) struct Reply {
        /// The bounds of the range.
        from: Vec<u8>,
        end: Option<Vec<u8>>,
        answers: Vec<Answer>,
    }
}

encoded! {
    pub(crate) enum Answer {
        /// There is nothing to report.
        Done = 0,
        /// It has not run: it belongs to another range, or the request has done enough work.
        Again = 1,
        Number(number: u64) = 2,
        Version(version: Version) = 3,
        Page(page: Page) = 4,
        Outcome(outcome: Outcome) = 5,
        Counter(counter: Counter) = 6,
        Range(state: RangeState) = 7,
        Locked { owner: Owner, time_ms: u64 } = 8,
        Conflict = 9,
        TooOld = 10,
        InDoubt = 11,
        Full = 12,
        /// A row has an unknown format.
        Unreadable = 13,
        /// A conflict with a lower ticket.
        Claimed(claim: Claim) = 14,
        /// Neither this ticket nor a lower one has the claim.
        Unclaimed = 15,
    }
}

encoded! {
    pub(crate) struct Page {
        /// A key without a version needs an operation of its own.
        keys: Vec<(Vec<u8>, Option<Version>)>,
        rest: Option<Span>,
    }
}

encoded! {
    pub(crate) struct RangeState {
        end: Option<Vec<u8>>,
        floor: u64,
        written: u64,
        doubt: Option<u64>,
    }
}

encoded! {
    /// The start of a request. Its operations follow.
    pub(crate) struct Header {
        class: Class,
        domain: Domain,
    }
}

impl Header {
    pub(crate) fn split(request: &[u8]) -> Option<(Header, &[u8])> {
        let mut rest = request.strip_prefix(&[FORMAT])?;
        Some((Header::take(&mut rest)?, rest))
    }
}

impl Operation {
    pub(crate) fn class(&self) -> Class {
        match self {
            Operation::Key { action, .. } => match action {
                OnKey::Get { .. }
                | OnKey::Check { .. }
                | OnKey::CheckClaim { .. }
                | OnKey::Time
                | OnKey::Help { .. } => Class::Query,
                OnKey::Lock { write: Write::Purge, .. } | OnKey::Unlock { .. } | OnKey::Release { .. } => {
                    Class::Finish
                }
                OnKey::Lock { .. } | OnKey::Claim { .. } => Class::Grow,
                OnKey::Prune => Class::Admin,
            },
            Operation::Counter(OnCounter::Start | OnCounter::Inspect)
            | Operation::Range { action: OnRange::Inspect, .. }
            | Operation::Scan(_)
            | Operation::Outcome(_) => Class::Query,
            Operation::Counter(OnCounter::Increment { .. } | OnCounter::Borrow { .. })
            | Operation::Decide { .. } => Class::Finish,
            Operation::Counter(_) | Operation::Range { .. } => Class::Admin,
        }
    }

    /// The range that has this row runs the operation.
    pub(crate) fn put_row(&self, domain: Domain, out: &mut Vec<u8>) {
        match self {
            Operation::Key { key, .. } => domain.put_head(key, out),
            Operation::Counter(_) => domain.put_counter(out),
            Operation::Range { row, .. } => out.extend(row),
            Operation::Scan(scan) if scan.is_descending => out.extend(scan.span.last_row()),
            Operation::Scan(scan) => out.extend(&scan.span.from),
            Operation::Outcome(id) | Operation::Decide { id, .. } => domain.put_outcome(*id, out),
        }
    }
}

impl Version {
    /// Whether [`Filter::Read`] returns it.
    pub(crate) fn is_wanted(&self, since: Option<u64>) -> bool {
        since.map_or(self.value.is_some(), |since| self.number > since)
    }
}
