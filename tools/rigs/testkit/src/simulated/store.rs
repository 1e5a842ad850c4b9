//! A simulated store, and simulated workers that run a core's jobs in a random order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use logdrive::GroupId;
use logdrive::api::{DigestScheme, DiskFault, DiskResult, DiskSettings, RecordWrite};
use logdrive::core::{DiskJob, DiskStore};
use logdrive_shard::{Moment, Random};

use super::counting_machine::{Backend, Counters, data_prefix};
use super::{Cluster, TestCore};

type Contents = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Default)]
pub struct SimStore(Arc<Mutex<StoreState>>);

#[derive(Clone, Default)]
pub struct StoreState {
    pub live: Contents,
    durable: Contents,
    unsynced: Vec<Vec<RecordWrite>>,
    /// How many unsynced batches survive a power loss.
    pub survivors: usize,
    /// The node crashes after this many more steps: writes, syncs, and turns after the completion of any I/O.
    pub fuse: Option<u64>,
    /// That crash is a `kill -9`, and not a power loss.
    pub keeps_power: bool,
    /// Writes of keys with this prefix fail.
    pub refuses: Option<Vec<u8>>,
    /// Those writes take effect anyway.
    pub writes_despite_errors: bool,
    /// How often each payload, query or call is still to fail.
    pub failures: BTreeMap<Vec<u8>, u32>,
    pub panics: bool,
    pub failures_are_full_disks: bool,
    /// Writes, syncs and recoveries fail as on a full disk.
    pub is_full: bool,
    /// `recover` reopens the store, which loses unsynced batches as a power loss does.
    pub can_recover: bool,
    pub recoveries: u64,
    /// The groups that cannot be read.
    pub damaged: BTreeSet<u64>,
    pub headroom_bytes: Option<u64>,
    /// The machine wants each job committed before the next one runs.
    pub commits_early: bool,
    pub writes: u64,
    pub written_bytes: usize,
    pub syncs: u64,
    pub identity: (u32, DigestScheme),
}

fn write_to(contents: &mut Contents, batch: Vec<RecordWrite>) {
    for (key, value) in batch {
        match value {
            Some(value) => contents.insert(key, value),
            None => contents.remove(&key),
        };
    }
}

impl StoreState {
    fn check_room(&self) -> DiskResult<()> {
        if self.is_full { Err(std::io::Error::from(std::io::ErrorKind::StorageFull).into()) } else { Ok(()) }
    }

    fn step(&mut self) -> DiskResult<()> {
        if let Some(fuse) = &mut self.fuse {
            *fuse = fuse.checked_sub(1).ok_or("the node has crashed")?;
        }
        Ok(())
    }

    fn persist(&mut self, batches: usize) {
        self.unsynced.drain(..).take(batches).for_each(|batch| write_to(&mut self.durable, batch));
    }

    pub fn power_loss(&mut self) {
        self.persist(self.survivors);
        self.live = self.durable.clone();
    }
}

impl SimStore {
    pub fn state(&self) -> MutexGuard<'_, StoreState> {
        self.0.lock().unwrap()
    }
}

impl Backend for SimStore {
    fn identity(&self) -> (u32, DigestScheme) {
        self.state().identity
    }

    fn scan(&self, prefix: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let state = self.state();
        let rows = state.live.range(prefix.to_vec()..).take_while(|(key, _)| key.starts_with(prefix));
        rows.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    fn write(&self, batch: Vec<RecordWrite>) -> DiskResult<()> {
        let mut state = self.state();
        state.step()?;
        state.check_room()?;
        let fails =
            state.refuses.as_ref().is_some_and(|prefix| batch.iter().any(|(key, _)| key.starts_with(prefix)));
        if !fails || state.writes_despite_errors {
            state.writes += 1;
            state.written_bytes += batch.iter().flat_map(|(_, value)| value).map(Vec::len).sum::<usize>();
            write_to(&mut state.live, batch.clone());
            state.unsynced.push(batch);
        }
        if fails { Err("no space left".into()) } else { Ok(()) }
    }

    fn sync(&self) -> DiskResult<()> {
        self.check(b"sync")?;
        let mut state = self.state();
        state.step()?;
        state.check_room()?;
        state.syncs += 1;
        state.persist(usize::MAX);
        Ok(())
    }

    fn read(&self, prefix: &[u8]) -> DiskResult<()> {
        let is_damaged = self.state().damaged.iter().any(|group| data_prefix(*group) == prefix);
        if is_damaged { Err(DiskFault::Damaged.into()) } else { Ok(()) }
    }

    fn recover(&self) -> DiskResult<()> {
        self.check(b"recover")?;
        let mut state = self.state();
        state.check_room()?;
        if !state.can_recover {
            return Err("no recovery".into());
        }
        state.power_loss();
        state.recoveries += 1;
        Ok(())
    }

    fn scrub(&self) -> Vec<GroupId> {
        self.state().damaged.iter().copied().map(GroupId).collect()
    }

    fn discard_damage(&self, group: GroupId) {
        self.state().damaged.remove(&group.0);
    }

    fn is_commit_due(&self) -> bool {
        self.state().commits_early
    }

    fn headroom_bytes(&self) -> u64 {
        self.state().headroom_bytes.unwrap_or(u64::MAX)
    }

    fn check(&self, what: &[u8]) -> DiskResult<()> {
        match self.state().failures.get_mut(what) {
            Some(left @ 1..) => *left -= 1,
            _ => return Ok(()),
        }
        let panics = self.state().panics;
        assert!(!panics, "an injected fault");
        match self.state().failures_are_full_disks {
            true => Err(std::io::Error::from(std::io::ErrorKind::StorageFull).into()),
            false => Err("an injected fault".into()),
        }
    }
}

pub struct SimWorkers {
    pub store: DiskStore,
    /// Jobs that wait to be run, committed and completed, each with its time.
    stages: [Vec<(u64, DiskJob)>; 3],
    /// The jobs of these groups do not return. 0 stands for the jobs of no group.
    pub stalled: BTreeSet<u64>,
    /// If set, the jobs with concurrent reads end up here, for the test to run.
    pub held_reads: Option<Vec<DiskJob>>,
    /// The longest time for a stage, in nanoseconds.
    pub latency: u64,
    random: Random,
}

impl SimWorkers {
    pub fn new(store: SimStore, settings: DiskSettings, seed: u64) -> SimWorkers {
        let store = DiskStore::new(Counters(store, settings));
        SimWorkers {
            store,
            stages: Default::default(),
            stalled: BTreeSet::new(),
            held_reads: None,
            latency: 300_000,
            random: Random::new(seed),
        }
    }

    fn due(&self, stage: usize, (at, job): &(u64, DiskJob)) -> u64 {
        if stage == 2 && self.stalled.contains(&job.group().map_or(0, |group| group.0)) {
            u64::MAX
        } else {
            *at
        }
    }

    pub fn next_due(&self) -> u64 {
        (0..3)
            .flat_map(|stage| self.stages[stage].iter().map(move |job| self.due(stage, job)))
            .min()
            .unwrap_or(u64::MAX)
    }

    fn push(&mut self, stage: usize, now: u64, jobs: Vec<DiskJob>) {
        self.stages[stage]
            .extend(jobs.into_iter().map(|job| (now + self.random.next_u64() % self.latency, job)));
    }

    fn take(&mut self, stage: usize, now: u64) -> Vec<DiskJob> {
        let due: Vec<_>;
        (due, self.stages[stage]) =
            std::mem::take(&mut self.stages[stage]).into_iter().partition(|job| self.due(stage, job) <= now);
        due.into_iter().map(|(_, job)| job).collect()
    }

    pub fn collect(&mut self, now: u64, core: &mut TestCore) {
        let mut jobs = Vec::new();
        core.take_disk_jobs(&mut jobs);
        if let Some(held) = &mut self.held_reads {
            held.extend(jobs.extract_if(.., |job| job.reader().is_some()));
        }
        self.push(0, now, jobs);
    }

    /// Returns the jobs that are done.
    fn advance(&mut self, now: u64) -> Vec<DiskJob> {
        let mut jobs = self.take(0, now);
        jobs.iter_mut().for_each(|job| job.run(&self.store));
        self.push(1, now, jobs);
        if self.stages[1].iter().any(|job| job.0 <= now) {
            let mut jobs = self.take(1, u64::MAX);
            DiskJob::commit(&self.store, &mut jobs);
            self.push(2, now, jobs);
        }
        self.take(2, now)
    }
}

impl Cluster {
    pub fn store(&mut self, node: u32) -> MutexGuard<'_, StoreState> {
        self.node(node).store.state()
    }

    pub fn workers(&mut self, node: u32) -> &mut SimWorkers {
        self.node(node).workers.as_mut().unwrap()
    }

    /// Lets a node's workers go on. If its fuse has run out, it crashes and restarts.
    pub(super) fn run_workers(&mut self, node: u32) {
        let now = self.now;
        let this = self.node(node);
        let (Some(workers), Some(core)) = (&mut this.workers, &mut this.core) else { return };
        let done = workers.advance(now);
        let mut store = this.store.state();
        if store.fuse.take_if(|fuse| *fuse == 0).is_some() {
            let keeps_power = store.keeps_power;
            drop(store);
            if keeps_power {
                self.kill(node)
            } else {
                self.power_loss(node)
            }
            return self.start(node);
        }
        if !done.is_empty() || [this.disk_due, this.snapshot_due].into_iter().flatten().any(|due| due <= now)
        {
            store.step().unwrap();
            this.dirty = true;
        }
        done.into_iter().for_each(|job| core.complete_disk_job(Moment(now), job));
    }
}
