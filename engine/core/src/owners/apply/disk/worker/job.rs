//! The work that a core hands to its workers. A job comes back with its results in it.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use logdrive_api::{DigestHash, stopwatch};
use logdrive_shard::{GroupId, LogIndex, SnapshotMeta};

use super::batch::{Batch, Summary};
use super::failure::Failure;
use super::read::{Read, Refresh, View, run_in_order};
use super::reader::Reader;
use super::record::Identity;
use super::rehome::RecordTask;
use super::replica::{Renumbering, Replica, confirm_fork, wipe};
use super::store::{DiskStore, attempt, discard};
use super::streams::{ChunkPull, StreamFreeze};
use crate::api::{DiskResult, Error, Holdings, RecordWrite, Router, SnapshotStream};
use crate::base::digest::{BLOCKING_BYTES_MAX, Digester};
use crate::mutant;
use crate::owners::machine::crash_marker::{Care, Entries};
use crate::owners::machine::merge::{Errand, ErrandResult};
use crate::panics::contained;
use crate::prefetch::{prefetch, prefetch_allocation};
use crate::snapshot::WriteId;

/// A piece of work for a [`DiskMachine`](crate::api::DiskMachine), from [`Core::take_disk_jobs`](crate::Core::take_disk_jobs).
///
/// Call [`DiskJob::run`], then [`DiskJob::commit`] on any number of jobs that have run, and hand them back to their core. Jobs are
/// independent of each other: any order and any thread will do.
pub struct DiskJob(pub(crate) Work);

pub(crate) enum Work {
    Group(Box<GroupJob>),
    /// With the run of the store that it took place in.
    Sync(u64, Result<(), Failure>),
    /// Recovers from a failure in a run of the store. Yields the new run.
    Recover(u64, Option<u64>),
    /// Yields the damaged groups.
    Scrub(Vec<GroupId>),
    Pull(Box<Pull>),
    Chunks(Box<ChunkPull>),
    Digest(Box<DigestPull>),
    Records(Box<RecordTask>),
    /// Drops a stream, which may delete files.
    Discard(Option<SnapshotStream>),
    Reads(Box<Reader>),
    /// Drops views, and first revokes them if asked to.
    Release(Vec<Arc<View>>, bool),
}

/// Takes the next bytes from a snapshot stream.
pub(crate) struct Pull {
    pub(crate) slot: u32,
    pub(crate) write: WriteId,
    /// Comes back unless it has ended.
    pub(crate) stream: Option<SnapshotStream>,
    pub(crate) bytes_max: usize,
    pub(crate) bytes: Result<Vec<u8>, Failure>,
}

/// Adds the next bytes of a snapshot stream to a digest.
pub(crate) struct DigestPull {
    pub(crate) slot: u32,
    pub(crate) round: u64,
    pub(crate) digester: Digester,
    /// Comes back unless it has ended.
    pub(crate) stream: Option<SnapshotStream>,
    pub(crate) result: Result<(), Failure>,
}

/// One job digests about this much of a stream.
const DIGEST_PULL_BYTES: usize = 1 << 20;

/// A group's state, on loan from the core.
pub(crate) struct Loan {
    pub(crate) slot: u32,
    pub(crate) epoch: u64,
    pub(crate) id: Identity,
    pub(crate) replica: Option<Box<Replica>>,
    /// The run of the store that `replica` was opened in.
    pub(crate) run: u64,
}

/// Some reads of a group, and then one task.
pub(crate) struct GroupJob {
    pub(crate) loan: Loan,
    pub(crate) applied: LogIndex,
    pub(crate) reads: Vec<Read>,
    /// This many of the last reads are left to the next job.
    pub(crate) reads_left: usize,
    pub(crate) refresh: Refresh,
    pub(crate) task: Task,
    /// It repeats work that failed, so it shares no commit.
    pub(crate) is_isolated: bool,
    /// It takes a snapshot of a group that has ended in a merge, so nobody needs the data.
    pub(crate) is_merged: bool,
    /// The records to commit, if the task has staged anything.
    pub(crate) staged: Option<Vec<RecordWrite>>,
    pub(crate) outcome: Result<Option<Summary>, Failure>,
    /// The group's keys may differ from those that the core knows, so the job fills in `router`.
    pub(crate) wants_router: bool,
    pub(crate) router: Option<Router>,
    /// A read has met this.
    pub(crate) read_failure: Option<Failure>,
}

/// Receives the index and the digest of a group's state by this hash.
pub(crate) type DigestReply = (DigestHash, Box<dyn FnOnce(Result<(LogIndex, u64), Error>) + Send>);

pub(crate) enum Task {
    /// Only opens the group, if it is not open.
    Open,
    Apply(Box<Batch>),
    Tidy,
    Digest(Vec<DigestReply>),
    /// Yields the digest for a comparison, with the stream that it still needs. It yields nothing if that would block a large group.
    Compare {
        round: u64,
        hash: DigestHash,
        is_requested: bool,
        begun: Option<(Digester, Option<SnapshotStream>)>,
    },
    JudgeSplit {
        argument: Vec<u8>,
        is_accepted: bool,
    },
    Holdings(Holdings),
    /// For the merge whose configuration is at `index`.
    Errand {
        index: LogIndex,
        errand: Errand,
        result: Option<ErrandResult>,
    },
    Fork {
        child: Loan,
        argument: Vec<u8>,
        base: Box<SnapshotMeta>,
        /// For a fork in place: the parent's entry, which shares its commit.
        split: Option<Box<Batch>>,
    },
    /// The child's job after a fork in place at `index`.
    ConfirmFork {
        index: LogIndex,
        is_stored: bool,
    },
    /// Yields a snapshot stream and the sessions.
    Freeze(Option<(SnapshotStream, Vec<u8>)>),
    Stream(Box<StreamFreeze>),
    Renumber(Box<Renumbering>),
    BeginLoad,
    Load(Vec<u8>),
    FinishLoad {
        base: Box<SnapshotMeta>,
        sessions: Vec<u8>,
    },
    Wipe,
}

impl fmt::Debug for DiskJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskJob").field("group", &self.group()).finish_non_exhaustive()
    }
}

impl DiskJob {
    /// The group that waits for this job, if any does.
    pub fn group(&self) -> Option<GroupId> {
        if let Work::Group(job) = &self.0 { Some(job.loan.id.group) } else { None }
    }

    /// Moves `jobs` to the end of `queue`. A sync skips the queue, because a store whose sync is late counts as hung.
    #[doc(hidden)]
    pub fn enqueue(jobs: &mut Vec<DiskJob>, queue: &mut VecDeque<DiskJob>) {
        for job in jobs.drain(..) {
            if matches!(job.0, Work::Sync(..)) { queue.push_front(job) } else { queue.push_back(job) }
        }
    }

    /// Prefetches the jobs that a worker will run next, nearest first. A job comes from another thread, so all of it misses the cache.
    /// Each stage follows a pointer that the call before has loaded.
    #[doc(hidden)]
    pub fn prefetch_to_run<'a>(next: impl Iterator<Item = &'a DiskJob>) {
        for (stage, job) in next.take(4).enumerate() {
            let Work::Group(job) = &job.0 else { continue };
            match stage {
                0 => job.loan.replica.iter().for_each(|replica| prefetch(&*replica.handle)),
                1 => {
                    job.loan.replica.iter().for_each(|replica| prefetch(&**replica));
                    if let Task::Apply(batch) = &job.task {
                        prefetch_allocation(&batch.kinds);
                        batch.payloads.prefetch();
                    }
                }
                2 => {
                    if let Task::Apply(batch) = &job.task {
                        prefetch(&**batch);
                    }
                }
                _ => prefetch(&**job),
            }
        }
    }

    /// The job's reader, if it only runs concurrent reads. It may never end, so it should take no thread that other jobs need.
    #[doc(hidden)]
    pub fn reader(&mut self) -> Option<&mut Reader> {
        if let Work::Reads(reader) = &mut self.0 { Some(reader) } else { None }
    }

    /// Does the work, except for committing what it stages. Blocks on the store, and contains its panics.
    pub fn run(&mut self, store: &DiskStore) {
        match &mut self.0 {
            Work::Group(job) => {
                discard(std::mem::take(&mut job.refresh.retired));
                let care = if let Task::Apply(batch) = &job.task { batch.care } else { Care::Shared };
                let run = store.enter();
                let call = job.entries().map(|entries| store.marker().begin(Some(entries), care));
                if let Err(why) = stopwatch::Work::Other.time(|| attempt(|| job.run(store, *run))) {
                    job.fail(why);
                }
                let is_due = |replica: &Replica| store.machine().is_commit_due(&replica.handle);
                if job.is_isolated || care != Care::Shared || job.loan.replica.as_deref().is_some_and(is_due)
                {
                    commit_staged(store, &mut [&mut **job]);
                }
                call.into_iter().for_each(|call| store.marker().end(call));
            }
            Work::Sync(..) if mutant::LOG_CUT_UNSYNCED.on() => {}
            Work::Sync(run, result) => {
                let entered = store.enter();
                (*run, *result) = (*entered, store.sync());
            }
            Work::Recover(failed_in, run) => *run = store.recover(*failed_in),
            Work::Scrub(damaged) => {
                let _run = store.enter();
                *damaged = attempt(|| store.machine().scrub()).unwrap_or_else(|why| {
                    tracing::warn!(%why, "the scrub of the store failed");
                    Vec::new()
                });
            }
            Work::Pull(pull) => pull.bytes = attempt(|| pull.run(store)),
            Work::Chunks(pull) => pull.pieces = attempt(|| pull.run()),
            Work::Digest(pull) => pull.result = attempt(|| pull.run()),
            Work::Records(task) => task.run(store),
            Work::Discard(stream) => discard(stream.take()),
            Work::Reads(reader) => reader.run(store, &mut || ()),
            Work::Release(views, revokes) => {
                views.iter().filter(|_| *revokes).for_each(|view| view.state.revoke());
                discard(std::mem::take(views));
            }
        }
    }

    /// Commits all that `jobs` have staged, in one batch.
    pub fn commit(store: &DiskStore, jobs: &mut [DiskJob]) {
        let run = store.enter();
        for job in &mut *jobs {
            if let Work::Group(job) = &mut job.0
                && job.loan.run != *run
                && job.staged.take().is_some()
            {
                job.fail(Failure::interrupted());
            }
        }
        let of_groups = jobs.iter_mut().filter_map(|job| match &mut job.0 {
            Work::Group(job) if job.staged.is_some() => Some(&mut **job),
            _ => None,
        });
        let mut staged: Vec<_> = of_groups.collect();
        let mut applying = staged.iter().filter_map(|job| job.entries());
        let Some(first) = applying.next() else { return commit_staged(store, &mut staged) };
        let entries = applying.next().is_none().then_some(first);
        store.marker().during(entries, Care::Shared, || commit_staged(store, &mut staged));
    }
}

fn commit_staged(store: &DiskStore, jobs: &mut [&mut GroupJob]) {
    if jobs.iter().all(|job| job.staged.is_none()) {
        return;
    }
    let mut records = Vec::with_capacity(jobs.iter().flat_map(|job| &job.staged).map(Vec::len).sum());
    records.extend(jobs.iter_mut().filter_map(|job| job.staged.take()).flatten());
    let mut handles: Vec<_> =
        jobs.iter_mut().filter_map(|job| Some(&mut job.loan.replica.as_mut()?.handle)).collect();
    let committed = attempt(|| {
        if mutant::RECORD_APART.on() {
            store.machine().commit(&mut [], &std::mem::take(&mut records))?;
        }
        stopwatch::Work::Other.time(|| store.machine().commit(&mut handles, &records))
    });
    for job in jobs {
        if let Err(why) =
            committed.clone().and_then(|()| contained(|| job.summarise(store)).map_err(Failure::from))
        {
            job.fail(why);
        }
    }
}

impl Pull {
    fn run(&mut self, store: &DiskStore) -> DiskResult<Vec<u8>> {
        let (mut stream, mut bytes) = (self.stream.take().ok_or("the stream has ended")?, Vec::new());
        while bytes.len() < self.bytes_max {
            let Some(piece) = stream.next() else {
                // A start would load a file that is ahead of the store, and the file is deleted once it is sent.
                let _run = store.enter();
                store.sync()?;
                return Ok(bytes);
            };
            bytes.extend_from_slice(&piece?);
        }
        self.stream = Some(stream);
        Ok(bytes)
    }
}

impl DigestPull {
    fn run(&mut self) -> DiskResult<()> {
        let (mut stream, mut bytes) = (self.stream.take().ok_or("the stream has ended")?, 0);
        while bytes < DIGEST_PULL_BYTES {
            let Some(piece) = stream.next().transpose()? else { return Ok(()) };
            self.digester.add(&piece);
            bytes += piece.len().max(1);
        }
        self.stream = Some(stream);
        Ok(())
    }
}

impl Task {
    /// What its job asks of the machine, for an operator.
    pub(crate) fn name(&self, has_reads: bool) -> &'static str {
        match (self, has_reads) {
            (Task::Open, true) => "a query",
            (Task::Apply(_), false) => "a command",
            (Task::Apply(_), true) => "a query or a command",
            (_, true) => "a query or the call behind it",
            (Task::Digest(_) | Task::Compare { .. }, _) => "a digest",
            (Task::JudgeSplit { .. } | Task::Fork { .. } | Task::ConfirmFork { .. }, _) => "a split",
            (Task::BeginLoad | Task::Load(_) | Task::FinishLoad { .. }, _) => "loading a snapshot",
            _ => "a call",
        }
    }

    /// Whether it syncs, or passes over a whole group. Only a few such tasks run at once.
    pub(crate) fn is_heavy(&self) -> bool {
        matches!(
            self,
            Task::Digest(_) | Task::Fork { .. } | Task::ConfirmFork { .. } | Task::Renumber(_) | Task::Wipe
        )
    }
}

impl GroupJob {
    /// The entries that are to blame if the process dies in this job.
    fn entries(&self) -> Option<Entries> {
        let count = match &self.task {
            Task::Apply(batch) => batch.kinds.len() as u64,
            Task::Fork { .. } => 1,
            _ => return None,
        };
        Some(Entries { group: self.loan.id.group, first: self.applied.0 + 1, last: self.applied.0 + count })
    }

    fn run(&mut self, store: &DiskStore, run: u64) -> DiskResult<()> {
        if self.loan.run != run && matches!(self.task, Task::Load(_) | Task::FinishLoad { .. }) {
            return Err(Failure::interrupted().into());
        }
        if std::mem::replace(&mut self.loan.run, run) != run {
            discard(self.loan.replica.take());
        }
        let (machine, Loan { slot, id, replica, .. }) = (store.machine(), &mut self.loan);
        let open =
            replica.take().filter(|_| !matches!(self.task, Task::Wipe | Task::BeginLoad | Task::Renumber(_)));
        let replica = replica.insert(match (open, &mut self.task) {
            (_, Task::Wipe) => return wipe(store, *id),
            (_, Task::ConfirmFork { index, is_stored }) => {
                return confirm_fork(store, *id, *index).map(|found| *is_stored = found);
            }
            (_, Task::BeginLoad) => {
                store.machine().discard_damage(id.group, true)?;
                Replica::create(store, *id)?
            }
            (_, Task::Renumber(task)) => Replica::renumber(store, *id, self.applied, task)?,
            (Some(open), _) => open,
            (None, _) => Replica::open(store, *id, self.applied)?,
        });
        if !self.reads.is_empty() {
            (self.reads_left, self.read_failure) =
                run_in_order(store, (id.group, &replica.handle), &mut self.reads);
        }
        match &mut self.task {
            Task::Open | Task::Renumber(_) => {}
            Task::Stream(freeze) => freeze.run(store, replica)?,
            Task::Apply(batch) => self.staged = Some(replica.apply(store, *slot, self.applied, batch)?),
            Task::Tidy => self.staged = Some(machine.tidy(&mut replica.handle).map(|()| Vec::new())?),
            Task::Digest(replies) => {
                while let Some(&(hash, _)) = replies.first() {
                    let digest =
                        hash.during(|| machine.digest(&replica.handle))? ^ replica.sessions.live.digest(0);
                    let answered = replies.extract_if(.., |reply| reply.0 == hash);
                    answered.for_each(|(_, reply)| reply(Ok((self.applied, digest))));
                }
            }
            Task::Compare { hash, is_requested, begun, .. } => {
                let handle = &replica.handle;
                let mut digester =
                    Digester::new(machine.digest_scheme(handle), *hash, replica.sessions.live.digest(0));
                if digester.reads_snapshot() {
                    *begun = Some((digester, Some(hash.during(|| machine.snapshot(handle))?)));
                } else if *is_requested || (1..=BLOCKING_BYTES_MAX).contains(&machine.state_bytes(handle)) {
                    digester.add(&hash.during(|| machine.digest(handle))?.to_le_bytes());
                    *begun = Some((digester, None));
                }
                // It abstains, because other replicas may still know the data that it has passed on.
                begun.take_if(|_| replica.is_hollow(store));
            }
            Task::Holdings(holdings) => *holdings = machine.holdings(&replica.handle),
            Task::JudgeSplit { argument, is_accepted } => {
                *is_accepted = machine.accepts_split(&replica.handle, argument)
            }
            Task::Errand { errand, result, .. } => *result = Some(replica.run_errand(store, errand)?),
            Task::Fork { child, argument, base, split } => {
                (child.replica, child.run) = (None, run);
                // The parent would serve nothing during a sync of the whole store.
                let mut forked = Replica::empty(store, child.id, split.is_some())?;
                machine.fork(&replica.handle, &mut forked.handle, argument)?;
                let sessions = replica.sessions.live.encoded_for_child(0, base.index);
                if let Some(split) = split {
                    let mut records = replica.apply(store, *slot, self.applied, split)?;
                    records.extend(forked.first_records(base, &sessions)?);
                    machine.commit(&mut [&mut replica.handle, &mut forked.handle], &records)?;
                } else {
                    forked.seal(store, base, sessions)?;
                    child.replica = Some(forked);
                }
            }
            Task::Freeze(frozen) => {
                let stream = machine.snapshot(&replica.handle)?;
                if !self.is_merged && replica.is_hollow(store) {
                    return Err("its data has passed to its neighbour; wait for the end of the merge".into());
                }
                *frozen = Some((stream, replica.sessions.live.encoded(0)))
            }
            Task::Wipe | Task::BeginLoad | Task::ConfirmFork { .. } => return Ok(()),
            Task::Load(bytes) => return replica.load(store, &std::mem::take(bytes)),
            Task::FinishLoad { base, sessions } => {
                replica.finish_load(store)?;
                replica.seal(store, base, std::mem::take(sessions))?;
            }
        }
        self.refresh.note_changes(store, &replica.handle);
        if self.staged.is_none() {
            self.summarise(store);
        }
        Ok(())
    }

    fn summarise(&mut self, store: &DiskStore) {
        let replica = self.loan.replica.as_ref();
        self.router = replica.filter(|_| self.wants_router).and_then(|it| store.machine().router(&it.handle));
        replica.inspect(|replica| self.refresh.take_view(store, &replica.handle));
        self.outcome = Ok(replica.map(|replica| replica.summary(store)));
    }

    fn fail(&mut self, why: Failure) {
        if !mutant::FAILED_HANDLE_KEPT.on() {
            discard(self.loan.replica.take());
        }
        self.outcome = Err(why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_skips_queued_jobs() {
        let mut queue = VecDeque::from([DiskJob(Work::Scrub(Vec::new()))]);
        DiskJob::enqueue(&mut vec![DiskJob(Work::Discard(None)), DiskJob(Work::Sync(0, Ok(())))], &mut queue);
        let order = Vec::from_iter(queue.iter().map(|job| &job.0));
        assert!(matches!(order[..], [Work::Sync(..), Work::Scrub(_), Work::Discard(_)]));
    }
}
