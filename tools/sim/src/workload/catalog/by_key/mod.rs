//! The programs of `--rows`. They use leases, fences, request ids and feeds by key, and compare what they are told with what the machine
//! has executed. `oracle::by_key` checks that record itself.

mod feeds;
mod ids;
mod leadership;

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use logdrive_catalog::{Host, RangeClient};
use logdrive_shard::{GroupId, Random};

use super::shared::{Handles, SharedRef, handles_of};
use crate::check::CheckResult;
use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::machine::range::KEYS;
use crate::machine::rows::{Fence, Write};
use crate::plan::inputs::RowsBug;
use crate::plan::shape::Shape;
use crate::workload::programs::client::SimClient;
use crate::workload::programs::state::UserPrograms;
use crate::workload::programs::task::{Logic, logic};

/// The writes of other clients have the numbers of their operations, which are lower.
const FIRST_WRITE: u64 = 1 << 32;

/// What the programs have saved. It outlives them and their nodes.
#[derive(Default)]
struct Saved {
    writes: u64,
    /// Each with the key that it was built for, oldest first.
    fences: Vec<(u32, Fence)>,
    requests: Vec<ids::SavedRequest>,
    consumers: [Rc<RefCell<feeds::Consumer>>; 2],
}

/// One run of a program, on a node that was up when it began.
struct Program {
    client: SimClient,
    handles: Handles,
    ranges: RangeClient,
    random: Random,
    shared: SharedRef,
    saved: Rc<RefCell<Saved>>,
    leases_hold: bool,
    bug: Option<RowsBug>,
}

pub(super) fn add_programs(programs: &mut UserPrograms, shared: &SharedRef, shape: &Shape) {
    let saved = Rc::default();
    programs.clients.extend([
        program(shared, &saved, shape, leadership::serve_under_leases),
        program(shared, &saved, shape, leadership::write_fenced),
        program(shared, &saved, shape, ids::write_with_ids),
        program(shared, &saved, shape, feeds::consume),
    ]);
    programs.finally.push(program(shared, &saved, shape, async |mut program: Program| {
        ids::repeat_all(&mut program).await?;
        feeds::drain_all(&program).await
    }));
}

fn program<F: Future<Output = CheckResult> + 'static>(
    shared: &SharedRef,
    saved: &Rc<RefCell<Saved>>,
    shape: &Shape,
    run: impl Fn(Program) -> F + 'static,
) -> Logic {
    let (shared, saved) = (Rc::clone(shared), Rc::clone(saved));
    let (leases_hold, bug) = (shape.leases_hold, shape.rows_bug);
    logic(move |client| {
        let handles = handles_of(&shared, &client).or_else(|| shared.borrow().nodes.values().next().cloned());
        let running = handles.and_then(|handles| {
            let (ranges, random) = (handles.ranges.clone()?, client.random());
            let (shared, saved) = (Rc::clone(&shared), Rc::clone(&saved));
            Some(run(Program { client, handles, ranges, random, shared, saved, leases_hold, bug }))
        });
        async {
            let Some(running) = running else { return Ok(()) };
            running.await.map_err(|broken| broken as Box<dyn std::error::Error>)
        }
    })
}

impl Program {
    fn any_key(&mut self) -> u32 {
        self.random.below(KEYS as u64) as u32
    }

    /// A position in a list that is not empty, mostly near its end.
    fn recent(&mut self, count: usize) -> usize {
        let reach = (count as u64).min(1 << self.random.below(8));
        count - 1 - self.random.below(reach) as usize
    }

    fn new_write(&self, fence: Option<Fence>) -> Write {
        self.saved.borrow_mut().writes += 1;
        Write { number: FIRST_WRITE + self.saved.borrow().writes, fence }
    }

    fn deadline(&self, patience: Duration) -> Instant {
        self.handles.host.client(GroupId(1)).now() + patience
    }

    /// Looks at the writes that a key has had so far, which no real program could.
    fn executed<T>(&self, key: u32, look: impl FnOnce(&[Write]) -> T) -> T {
        look(&lock(&self.shared.borrow().executed).writes[key as usize])
    }

    fn mark(&self, path: &'static str, is_reached: bool) {
        if is_reached {
            self.shared.borrow_mut().reached.tally(path);
        }
    }

    /// Gives up on a future after `patience`.
    async fn within<T>(&self, patience: Duration, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, mut timer) = (pin!(future), pin!(self.client.sleep(patience)));
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => timer.as_mut().poll(context).map(|()| None),
        })
        .await
    }
}
