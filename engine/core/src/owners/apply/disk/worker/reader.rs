//! The job that runs concurrent reads, of any groups, for as long as the schedule has some for it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use logdrive_api::stopwatch::Work;
use logdrive_api::views::LargeReads;

use super::schedule::{Begun, HUNG_AFTER, HUNG_MAX, Kind, SUSPECT_AFTER, SharedSchedule};
use super::store::{DiskStore, discard};
use crate::api::Busy;
use crate::base::errors::busy;
use crate::base::queries::Scope;

/// How long a reply waits for others to share its way to the core.
const GATHER: Duration = Duration::from_micros(200);
/// A quicker read has not waited for a disk.
const WAIT_MIN: Duration = Duration::from_micros(50);

/// See [`DiskJob::reader`](crate::DiskJob::reader).
pub struct Reader {
    pub(crate) schedule: SharedSchedule,
    pub(crate) number: usize,
    pub(crate) is_dying: Arc<AtomicBool>,
    pub(crate) next: Option<Begun>,
}

impl Reader {
    /// After this long, a query no longer counts against its core's readers.
    pub const HUNG_AFTER: Duration = HUNG_AFTER;
    /// A core has up to this many further threads for those.
    pub const HUNG_MAX: usize = HUNG_MAX;

    /// Set this if the process is about to end because of the present read. Its core then fails the read within a quarter of a second,
    /// so that no client takes it to another node.
    pub fn death_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_dying)
    }

    /// Like [`DiskJob::run`](crate::DiskJob::run), without a commit to follow. `wake` must cause a turn of the core.
    pub fn run(&mut self, store: &DiskStore, wake: &mut dyn FnMut()) {
        let host = store.read_host();
        let count_waits = || host.waits.map(|waits| waits());
        let (mut waits, mut began) = (count_waits(), (host.now)());
        let mut woken = began;
        while let Some(Begun { mut read, view, .. }) = self.next.take() {
            let state = &*view.state;
            let query =
                |time, request: &[u8], reply: &mut _| store.machine().query_view(time, state, request, reply);
            let scope =
                (read.kind == Kind::Query).then(|| Scope::of(read.group, store.machine().supports_splits()));
            read.fault = Work::Other
                .time(|| read.read.run((read.group, scope), |it| state.moved(it), query))
                .map(Box::new);
            if LargeReads::end_read() {
                (read.read.result, read.read.reply) = (Err(busy(Busy::CoreBytes)), Vec::new());
            }
            let now = (host.now)();
            let took = now.since(std::mem::replace(&mut began, now));
            let has_waited = took >= WAIT_MIN && std::mem::replace(&mut waits, count_waits()) != waits;
            let mut schedule = self.schedule.lock();
            schedule.end(now, self.number, read, (took, has_waited));
            // The thread of a long query may have lost its priority.
            if waits.is_some() && took < SUSPECT_AFTER && schedule.has_room(now) {
                self.next = schedule.begin(now, self.number);
            }
            drop(schedule);
            discard(view);
            if self.next.as_ref().is_some_and(|next| now.since(woken) + next.expected >= GATHER) {
                wake();
                woken = (host.now)();
                began = woken;
            }
        }
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reader").field(&self.number).finish()
    }
}
