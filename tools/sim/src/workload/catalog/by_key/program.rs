//! What each of the programs has, and what they save.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::{Range, RangeInclusive};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use logdrive_catalog::{Host, Position, RangeClient};
use logdrive_rows::RequestId;
use logdrive_shard::{GroupId, Random};

use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::machine::keys::KEYS;
use crate::machine::rows::{Fence, Write};
use crate::plan::inputs::RowsBug;
use crate::workload::catalog::shared::{Handles, SharedRef};
use crate::workload::programs::client::SimClient;

/// What the programs have saved. It outlives them and their nodes.
#[derive(Default)]
pub(super) struct Saved {
    /// Each with the key that it was built for, oldest first.
    pub(super) fences: Vec<(u32, Fence)>,
    pub(super) requests: Vec<SavedRequest>,
    pub(super) consumers: [Rc<RefCell<Consumer>>; 2],
    pub(super) seen: Rc<Seen>,
    /// The key and version of each write at a position, and when it was acknowledged.
    pub(super) acknowledged: Vec<(u32, usize, Duration)>,
}

/// A position, and the highest version of each key that was written or read at it.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) position: Position,
    pub(super) versions: [Cell<usize>; KEYS],
}

/// One run of a program, on a node that was up when it began.
pub(super) struct Program {
    pub(super) client: SimClient,
    pub(super) handles: Handles,
    pub(super) ranges: RangeClient,
    pub(super) random: Random,
    pub(super) shared: SharedRef,
    pub(super) saved: Rc<RefCell<Saved>>,
    pub(super) leases_hold: bool,
    pub(super) has_roomy_log: bool,
    pub(super) is_faultless: bool,
    pub(super) bug: Option<RowsBug>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SavedRequest {
    pub(super) key: u32,
    pub(super) id: RequestId,
    pub(super) write: Write,
    /// The range that answered it first.
    pub(super) answered_by: Option<GroupId>,
}

/// What a consumer has saved. One program at a time holds it.
pub(super) type Consumer = Option<(Vec<u8>, Progress)>;

/// What a consumer has seen.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    pub(super) name: String,
    pub(super) span: Range<u32>,
    /// For each key, how many of its writes may precede the next change. A new feed may begin with earlier ones.
    pub(super) passed: [RangeInclusive<usize>; KEYS],
}

impl Program {
    pub(super) fn any_key(&mut self) -> u32 {
        self.random.below(KEYS as u64) as u32
    }

    /// A position in a list that is not empty, mostly near its end.
    pub(super) fn recent(&mut self, count: usize) -> usize {
        let reach = (count as u64).min(1 << self.random.below(8));
        count - 1 - self.random.below(reach) as usize
    }

    pub(super) fn new_write(&self, fence: Option<Fence>) -> Write {
        self.shared.borrow_mut().new_write(fence)
    }

    pub(super) fn deadline(&self, patience: Duration) -> Instant {
        self.handles.host.client(GroupId(1)).now() + patience
    }

    /// Looks at the writes that a key has had so far, which no real program could.
    pub(super) fn executed<T>(&self, key: u32, look: impl FnOnce(&[Write]) -> T) -> T {
        look(&lock(&self.shared.borrow().executed).writes[key as usize])
    }

    pub(super) fn mark(&self, path: &'static str, is_reached: bool) {
        if is_reached {
            self.shared.borrow_mut().reached.tally(path);
        }
    }

    /// Gives up on a future after `patience`.
    pub(super) async fn within<T>(&self, patience: Duration, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, mut timer) = (pin!(future), pin!(self.client.sleep(patience)));
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => timer.as_mut().poll(context).map(|()| None),
        })
        .await
    }
}
