//! The stages of a request's time.

use logdrive_shard::{GroupId, Moment};

use crate::api::Error;
use crate::ids::PortId;

/// A core keeps this many of its slowest requests for each [minute](minute_of).
pub const SLOWEST_KEPT: usize = 16;
/// A trace has this much of a key.
const KEY_BYTES_MAX: usize = 64;

/// The number of the minute that has `moment`.
#[inline]
pub fn minute_of(moment: Moment) -> u64 {
    moment.0 / 60_000_000_000
}

/// A part of a request's time. The parts do not overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// Until the group's core has the request, and flow control lets it pass.
    Admission,
    /// Until the entry is durable on this node.
    Log,
    /// Any further time until a quorum has the entry, or has confirmed the read.
    Quorum,
    /// Waiting for earlier calls and for a worker, reading rows, and the commit.
    Store,
    /// The machine's own `apply` or `query`.
    Code,
    /// From the answer until the socket has taken it.
    Reply,
}

impl Stage {
    /// In the order of the variants.
    pub const NAMES: [&str; 6] = ["admission", "log", "quorum", "store", "code", "reply"];
}

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RequestKind {
    /// A proposal.
    Write,
    /// A query.
    Read,
    /// One page of a scan.
    Scan,
}

impl RequestKind {
    /// In the order of the variants.
    pub const NAMES: [&str; 3] = ["write", "read", "scan"];
}

/// Returns the key of a command or query, and whether it is a scan. It must not panic.
pub type Describe = fn(&[u8]) -> Option<(&[u8], bool)>;

/// Which requests are traced.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Sampling {
    /// One in this many is a sample. With 0 nothing is timed, not even the slowest.
    pub one_in: u32,
    /// Without it, traces have no keys.
    pub describe: Option<Describe>,
}

/// An answered request that is a sample, or among the slowest, or both.
#[derive(Clone, Copy, Debug)]
pub struct Trace {
    /// The port and token of its answer.
    pub from: (PortId, u64),
    /// Its group.
    pub group: GroupId,
    /// What it did.
    pub kind: RequestKind,
    /// It was picked regardless of its time, so it belongs in the histograms.
    pub is_sample: bool,
    /// When its last stage ended.
    pub ended: Moment,
    /// By [`Stage`].
    pub nanos: [u64; 6],
    /// Why it failed.
    pub error: Option<Error>,
    pub(crate) slot: u32,
    /// The index of a write.
    pub(crate) index: u64,
    /// The start of its key, and the whole length.
    pub(crate) key: Option<([u8; KEY_BYTES_MAX], usize)>,
}

impl Trace {
    /// The sum of its stages.
    pub fn total_nanos(&self) -> u64 {
        self.nanos.iter().sum()
    }

    /// Orders the slowest requests. The code counts twice, so that a slow call is not displaced by all that have waited for it.
    pub fn rank(&self) -> u64 {
        self.total_nanos() + self.nanos[Stage::Code as usize]
    }

    /// The start of its key, and whether there is more.
    pub fn key(&self) -> Option<(&[u8], bool)> {
        self.key.as_ref().map(|(start, len)| (&start[..KEY_BYTES_MAX.min(*len)], *len > KEY_BYTES_MAX))
    }

    /// Adds the time before the core had the request.
    pub fn begin_at(&mut self, arrival: Moment) {
        let before = self.ended.0.saturating_sub(arrival.0).saturating_sub(self.total_nanos());
        self.nanos[Stage::Admission as usize] += before;
    }

    /// Adds the time after the core's answer.
    pub fn end_at(&mut self, now: Moment) {
        self.nanos[Stage::Reply as usize] += now.0.saturating_sub(self.ended.0);
        self.ended = now;
    }

    pub(crate) fn describe(&mut self, sampling: &Sampling, request: &[u8]) {
        let Some((key, is_scan)) = sampling.describe.and_then(|describe| describe(request)) else { return };
        let kept = key.len().min(KEY_BYTES_MAX);
        self.key.insert(([0; KEY_BYTES_MAX], key.len())).0[..kept].copy_from_slice(&key[..kept]);
        if is_scan && self.kind == RequestKind::Read {
            self.kind = RequestKind::Scan;
        }
    }
}

/// When a request has passed each point, by the time that the core was given for its turn. So every request can afford them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamps {
    pub(crate) slot: u32,
    pub(crate) arrived: Moment,
    pub(crate) admitted: Moment,
    /// These two are `NEVER` until then.
    pub(crate) logged: Moment,
    pub(crate) confirmed: Moment,
}

impl Stamps {
    #[inline]
    pub(crate) fn new(slot: u32, now: Moment) -> Stamps {
        Stamps { slot, arrived: now, admitted: now, logged: Moment::NEVER, confirmed: Moment::NEVER }
    }

    #[inline]
    pub(crate) fn confirmed_by(self, now: Moment) -> Stamps {
        Stamps { confirmed: self.confirmed.min(now), ..self }
    }

    /// The stages up to `end`. A request that has failed ends in the stage that it was in.
    pub(crate) fn divide(&self, kind: RequestKind, end: Moment, code_nanos: u64) -> [u64; 6] {
        // A leader may answer from memory before its own write ends, and most reads wait for no write.
        let skips_log = self.logged == Moment::NEVER && self.confirmed != Moment::NEVER;
        let log = (Stage::Log, if skips_log { self.arrived } else { self.logged });
        let quorum = (Stage::Quorum, self.confirmed);
        let [first, second] = if kind == RequestKind::Write { [log, quorum] } else { [quorum, log] };
        let store = (Stage::Store, Moment(end.0.saturating_sub(code_nanos)));
        let (mut nanos, mut at) = ([0; 6], self.arrived);
        for (stage, until) in [(Stage::Admission, self.admitted), first, second, store, (Stage::Code, end)] {
            let until = until.min(end).max(at);
            (nanos[stage as usize], at) = (until.0 - at.0, until);
        }
        nanos
    }
}
