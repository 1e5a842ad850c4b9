//! Any [`DiskMachine`] behind one type, so that the code that drives it is compiled once.

use std::any::Any;
use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard};

use logdrive_shard::{GroupId, Moment};

use super::failure::Failure;
use crate::api::{DiskFault, DiskMachine, DiskResult, DiskSettings, RecordWrite};
use crate::mutant;
use crate::owners::machine::crash_marker::CrashMarker;
use crate::panics::contained;

/// The handle of a group, of the wrapped machine's own type.
pub(crate) type Handle = Box<dyn Any + Send>;

const SAME_MACHINE: &str = "handles return to the machine that made them";

/// How often a recovery looks for a moment without jobs, before it leaves that to the next one.
const RECOVERY_ATTEMPTS_MAX: u32 = 1_000;

/// Cores beyond this many share the copies of the run's number.
const RUN_COPIES: usize = 64;

/// A node's [`DiskMachine`], shared by its cores and their workers.
#[derive(Clone)]
pub struct DiskStore {
    shared: Arc<Shared>,
    marker: CrashMarker,
    /// Which of [`Shared::runs`] its jobs hold.
    copy: usize,
}

#[derive(Default)]
#[repr(align(128))]
struct Run(RwLock<u64>);

struct Shared {
    machine: Box<dyn DiskMachine<Group = Handle>>,
    settings: DiskSettings,
    /// Held during a sync, so that none can succeed over data that a failed one has dropped.
    sync_failure: Mutex<Option<Failure>>,
    /// Counts the recoveries, each of which may have lost commits. Jobs hold it, so that none spans a recovery. Each core has
    /// a copy, because taking a lock writes to it.
    runs: [Run; RUN_COPIES],
    next_copy: AtomicUsize,
    recoveries_without_room: AtomicU64,
    id: AtomicU64,
    read_host: OnceLock<ReadHost>,
    reply_bytes: Arc<AtomicU64>,
}

/// What a runtime provides for reads. Without one, time stands still for them, and a job runs one concurrent read.
#[derive(Clone, Copy, Debug)]
pub struct ReadHost {
    /// The node's number of cores.
    pub cores: u16,
    /// The threads of each core for concurrent reads. With 0, all reads run in order.
    pub readers: usize,
    /// The cores' clock.
    pub now: fn() -> Moment,
    /// How often the calling thread has given up its processor to wait.
    pub waits: Option<fn() -> u64>,
}

impl fmt::Debug for DiskStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DiskStore").field(self.settings()).finish()
    }
}

impl DiskStore {
    /// Wraps a machine.
    pub fn new(machine: impl DiskMachine) -> DiskStore {
        let settings = machine.settings();
        let shared = Arc::new(Shared {
            machine: Box::new(Boxing(machine)),
            settings,
            sync_failure: Mutex::new(None),
            runs: std::array::from_fn(|_| Run::default()),
            next_copy: AtomicUsize::new(0),
            recoveries_without_room: AtomicU64::new(0),
            id: AtomicU64::new(0),
            read_host: OnceLock::new(),
            reply_bytes: Arc::default(),
        });
        DiskStore { shared, marker: CrashMarker::default(), copy: 0 }
    }

    /// Has the cores and jobs that get the result note in `marker` what they apply. An entry that keeps killing the process then stops
    /// only its group. Call it once for each core.
    #[must_use]
    pub fn with_marker(self, marker: CrashMarker) -> DiskStore {
        let copy = self.shared.next_copy.fetch_add(1, Ordering::Relaxed) % RUN_COPIES;
        DiskStore { shared: self.shared, marker, copy }
    }

    /// Puts `id` into the records that are written, and refuses those with another. 0 is no id. Call it before the cores open.
    #[doc(hidden)]
    pub fn set_id(&self, id: u64) {
        self.shared.id.store(id, Ordering::Relaxed);
    }

    /// Call it before the cores open. Only the first call counts.
    #[doc(hidden)]
    pub fn set_read_host(&self, host: ReadHost) {
        self.shared.read_host.get_or_init(|| host);
    }

    pub(crate) fn read_host(&self) -> ReadHost {
        let simulated = ReadHost { cores: 1, readers: 8, now: || Moment(0), waits: None };
        self.shared.read_host.get().copied().unwrap_or(simulated)
    }

    /// What the node's concurrent reads have reserved for large replies.
    pub(crate) fn reply_bytes(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.shared.reply_bytes)
    }

    pub(crate) fn id(&self) -> u64 {
        self.shared.id.load(Ordering::Relaxed)
    }

    pub(crate) fn marker(&self) -> &CrashMarker {
        &self.marker
    }

    pub(crate) fn machine(&self) -> &dyn DiskMachine<Group = Handle> {
        &*self.shared.machine
    }

    /// See [`DiskMachine::verify`].
    #[doc(hidden)]
    pub fn verify(&self, has_run: bool) -> Result<(), String> {
        attempt(|| self.machine().verify(has_run)).map_err(|failure| failure.why)
    }

    #[doc(hidden)]
    pub fn settings(&self) -> &DiskSettings {
        &self.shared.settings
    }

    /// Syncs the store, unless that has failed since it last recovered.
    #[doc(hidden)]
    pub fn sync(&self) -> Result<(), Failure> {
        let mut failure = self.shared.sync_failure.lock().unwrap_or_else(PoisonError::into_inner);
        if failure.is_none() || mutant::STORE_SYNC_RETRIED.on() {
            *failure = attempt(|| self.machine().sync()).err().map(|failure| {
                let fault = failure.fault.filter(|fault| *fault == DiskFault::Full);
                Failure::new(
                    fault.unwrap_or(DiskFault::WriteFailed),
                    format!("the store cannot sync: {}", failure.why),
                )
            });
        }
        failure.clone().map_or(Ok(()), Err)
    }

    /// The number of the present run. There is no recovery while it is held.
    pub(super) fn enter(&self) -> RwLockReadGuard<'_, u64> {
        self.shared.runs[self.copy].0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Rises while a group on any core waits for room in the store.
    pub(crate) fn recoveries_without_room(&self) -> u64 {
        self.shared.recoveries_without_room.load(Ordering::Relaxed)
    }

    /// Recovers from a failure in the run `failed_in`, unless another core has. Returns the number of the new run.
    pub(super) fn recover(&self, failed_in: u64) -> Option<u64> {
        // Waiting for a slow call would hold up the jobs of all groups.
        let mut runs: Vec<_> = (0..RECOVERY_ATTEMPTS_MAX).find_map(|_| {
            std::thread::yield_now();
            self.shared.runs.iter().map(|run| run.0.try_write().ok()).collect::<Option<_>>()
        })?;
        if *runs[0] == failed_in {
            if let Err(failure) = attempt(|| self.machine().recover()) {
                let lacks_room = failure.fault == Some(DiskFault::Full);
                self.shared.recoveries_without_room.fetch_add(lacks_room.into(), Ordering::Relaxed);
                return None;
            }
            *self.shared.sync_failure.lock().unwrap_or_else(PoisonError::into_inner) = None;
            runs.iter_mut().for_each(|run| **run += 1);
        }
        Some(*runs[0])
    }
}

/// Calls the machine, and turns an error or a panic into a failure.
pub(crate) fn attempt<T>(call: impl FnOnce() -> DiskResult<T>) -> Result<T, Failure> {
    contained(|| call().map_err(Failure::of)).unwrap_or_else(|message| Err(message.into()))
}

pub(super) fn discard<T>(value: T) {
    if let Err(message) = contained(|| drop(value)) {
        tracing::warn!(message, "the state machine panicked while a handle or a stream was dropped");
    }
}

struct Boxing<M>(M);

fn shared<G: 'static>(handle: &Handle) -> &G {
    handle.downcast_ref().expect(SAME_MACHINE)
}

fn exclusive<G: 'static>(handle: &mut Handle) -> &mut G {
    handle.downcast_mut().expect(SAME_MACHINE)
}

#[deny(clippy::missing_trait_methods)]
impl<M: DiskMachine> DiskMachine for Boxing<M> {
    type Group = Handle;

    crate::api::forward_disk_machine! {
        to 0, handles (group => shared(group), exclusive(group)),
        except [open commit]
    }

    fn open(&self, group: GroupId) -> DiskResult<Handle> {
        Ok(Box::new(self.0.open(group)?))
    }
    fn commit(&self, groups: &mut [&mut Handle], records: &[RecordWrite]) -> DiskResult<()> {
        self.0.commit(&mut groups.iter_mut().map(|group| exclusive(group)).collect::<Vec<_>>(), records)
    }
}
