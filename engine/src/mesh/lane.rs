//! Batches of messages between cores, and the lanes that carry them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use logdrive_shard::LogIndex;

use crate::api::Error;
use crate::core::RequestContext;
use crate::core::stages::Trace;
use crate::ids::{CoreId, Slot};
use crate::mutant;

use super::{Kind, PortKey};

/// A request on its way to the core that hosts the group. The [`Batch`] holds its payload.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The port waiting for the answer.
    pub from: PortKey,
    /// Returned with the answer.
    pub token: u64,
    /// The group's slot on the destination core.
    pub slot: Slot,
    /// The kind of request.
    pub kind: Kind,
    bytes: (usize, usize),
}

/// An answer on its way back. The [`Batch`] holds its reply.
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    /// The port waiting for the answer.
    pub to: PortKey,
    /// The request's token.
    pub token: u64,
    /// The outcome.
    pub result: Result<LogIndex, Error>,
    /// Payload bytes of the request, given back to the asking core's budget.
    pub request_bytes: u32,
    bytes: (usize, usize),
}

/// Requests and answers on their way to one core.
#[derive(Debug, Default)]
pub struct Batch {
    requests: Vec<Request>,
    /// With the positions of their requests, ascending.
    pub(super) contexts: Vec<(usize, RequestContext)>,
    answers: Vec<Answer>,
    /// Those of a few answers.
    pub(super) traces: Vec<(PortKey, Trace)>,
    bytes: Vec<u8>,
}

impl Batch {
    /// Whether there is neither a request nor an answer.
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.answers.is_empty()
    }

    pub(super) fn push_request(&mut self, from: PortKey, token: u64, slot: Slot, kind: Kind, payload: &[u8]) {
        let bytes = self.add_bytes(payload);
        self.requests.push(Request { from, token, slot, kind, bytes });
    }

    /// Attaches a context to the last request.
    pub(super) fn attach(&mut self, context: RequestContext) {
        self.contexts.push((self.requests.len() - 1, context));
    }

    pub(super) fn push_answer(
        &mut self,
        to: PortKey,
        token: u64,
        result: Result<LogIndex, Error>,
        request_bytes: u32,
        reply: &[u8],
    ) {
        let bytes = self.add_bytes(reply);
        self.answers.push(Answer { to, token, result, request_bytes, bytes });
    }

    fn add_bytes(&mut self, bytes: &[u8]) -> (usize, usize) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        (start, self.bytes.len())
    }

    /// The requests in their order, each with its payload.
    pub fn requests(&self) -> impl Iterator<Item = (&Request, &[u8])> {
        self.requests.iter().map(|r| (r, &self.bytes[r.bytes.0..r.bytes.1]))
    }

    /// The answers in their order, each with its reply.
    pub fn answers(&self) -> impl Iterator<Item = (&Answer, &[u8])> {
        self.answers.iter().map(|a| (a, &self.bytes[a.bytes.0..a.bytes.1]))
    }

    /// Clears the batch and releases excess capacity.
    pub fn clear(&mut self) {
        self.requests.clear();
        self.contexts.clear();
        self.answers.clear();
        self.traces.clear();
        self.bytes.clear();
        if self.bytes.capacity() > KEEP_BYTES {
            self.bytes.shrink_to(KEEP_BYTES);
        }
    }

    /// The size of its contents.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&self.requests[..]) + size_of_val(&self.answers[..]) + self.bytes.len()
    }

    /// Frees its memory if that exceeds `bytes_max`, unless it is in use.
    pub fn trim(&mut self, bytes_max: usize) {
        let arrays = self.requests.capacity() * size_of::<Request>()
            + self.contexts.capacity() * size_of::<(usize, RequestContext)>()
            + self.answers.capacity() * size_of::<Answer>()
            + self.traces.capacity() * size_of::<(PortKey, Trace)>();
        if self.is_empty() && arrays + self.bytes.capacity() > bytes_max {
            *self = Batch::default();
        }
    }

    fn append(&mut self, other: &mut Batch) {
        let base = self.bytes.len();
        let moved = |(start, end): (usize, usize)| (start + base, end + base);
        self.contexts
            .extend(other.contexts.drain(..).map(|(at, context)| (self.requests.len() + at, context)));
        self.requests.extend(other.requests.iter().map(|r| Request { bytes: moved(r.bytes), ..*r }));
        self.answers.extend(other.answers.iter().map(|a| Answer { bytes: moved(a.bytes), ..*a }));
        self.traces.append(&mut other.traces);
        self.bytes.extend_from_slice(&other.bytes);
        other.clear();
    }
}

/// A buffer that has grown beyond this size releases the excess.
pub(super) const KEEP_BYTES: usize = 4 << 20;

/// A one-way queue from one core to another.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Lane {
    batch: Mutex<Batch>,
}

impl Lane {
    /// Appends `batch` to the lane, leaving `batch` empty.
    pub fn put(&self, batch: &mut Batch) {
        let mut waiting = self.batch.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.is_empty() {
            std::mem::swap(&mut *waiting, batch);
            return;
        }
        if mutant::LANE_REORDERED.on() {
            std::mem::swap(&mut *waiting, batch);
        }
        waiting.append(batch);
    }

    /// Moves the lane's contents into `batch`, which must be empty. Returns false if there was nothing.
    pub fn take(&self, batch: &mut Batch) -> bool {
        debug_assert!(batch.is_empty());
        let mut waiting = self.batch.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.is_empty() {
            return false;
        }
        std::mem::swap(&mut *waiting, batch);
        true
    }

    /// The numbers of queued requests and answers.
    pub fn waiting(&self) -> (usize, usize) {
        let waiting = self.batch.lock().unwrap_or_else(PoisonError::into_inner);
        (waiting.requests.len(), waiting.answers.len())
    }
}

/// The lanes that lead to one core. It visits only those that hold something.
#[derive(Debug)]
pub struct Lanes {
    /// Indexed by the sending core.
    lanes: Vec<Lane>,
    filled: Vec<Filled>,
}

/// A bit for each of 64 lanes, set after a batch was added.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Filled(AtomicU64);

impl Lanes {
    /// One lane from each core.
    pub fn new(cores: u16) -> Lanes {
        Lanes {
            lanes: (0..cores).map(|_| Lane::default()).collect(),
            filled: (0..cores.div_ceil(64)).map(|_| Filled::default()).collect(),
        }
    }

    /// As [`Lane::put`].
    pub fn put(&self, from: CoreId, batch: &mut Batch) {
        let from = usize::from(from.0);
        self.lanes[from].put(batch);
        self.filled[from / 64].0.fetch_or(1 << (from % 64), Ordering::Release);
    }

    /// Passes the contents of each lane to `take`. `spare` must be empty; it replaces a lane's batch, and no batch that has more than
    /// `keep_bytes` is left behind.
    pub fn take_each(&self, spare: &mut Batch, keep_bytes: usize, mut take: impl FnMut(CoreId, &Batch)) {
        for (word, Filled(bits)) in self.filled.iter().enumerate() {
            for from in cores_in(word, bits.swap(0, Ordering::Acquire)) {
                if self.lanes[usize::from(from.0)].take(spare) {
                    take(from, spare);
                    spare.clear();
                    spare.trim(keep_bytes);
                }
            }
        }
    }

    /// Frees the memory of the empty lanes.
    pub fn free_buffers(&self) {
        for lane in &self.lanes {
            lane.batch.lock().unwrap_or_else(PoisonError::into_inner).trim(0);
        }
    }
}

/// The cores whose bits are set in one word of a bitmap, ascending.
pub(super) fn cores_in(word: usize, mut bits: u64) -> impl Iterator<Item = CoreId> {
    std::iter::from_fn(move || {
        let bit = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
        bits &= bits - 1;
        Some(CoreId((word * 64 + bit) as u16))
    })
}
