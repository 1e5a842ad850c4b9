//! A data directory and a store for tests. They count their steps together, and the process can die before any of them.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use logdrive_shard::{GroupId, Random};
use logdrive_wal::{Buffer, Buggify, Completion, Disk, DiskError, Op, SimDevice, SimDisk, SimOptions, Token};

use super::volume::Volume;
use crate::api::{ApplyEntry, DiskMachine, DiskResult, RecordWrite, Replies, SnapshotStream};
use crate::runtime::base::cores_error::CoresError;
use crate::runtime::base::drives::{Site, drive_of};
use crate::snapshot::deal::Verified;

struct Crash;

struct Steps {
    taken: AtomicU64,
    limit: AtomicU64,
}

impl Steps {
    fn is_dead(&self) -> bool {
        self.taken.fetch_add(1, Ordering::Relaxed) >= self.limit.load(Ordering::Relaxed)
    }

    /// Unwinding runs none of the code that handles errors.
    fn take(&self) {
        if self.is_dead() {
            std::panic::resume_unwind(Box::new(Crash));
        }
    }
}

#[derive(Clone)]
enum Entry {
    Directory(SimDevice),
    Link(PathBuf),
}

impl Entry {
    fn device(&self) -> Option<&SimDevice> {
        if let Entry::Directory(device) = self { Some(device) } else { None }
    }
}

type Tree = BTreeMap<PathBuf, Entry>;

enum Change {
    Create(PathBuf, Entry),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
}

impl Change {
    fn apply(&self, tree: &mut Tree) {
        match self {
            Change::Create(dir, entry) => _ = tree.insert(dir.clone(), entry.clone()),
            Change::Remove(dir) => tree.retain(|path, _| !path.starts_with(dir)),
            Change::Rename(from, to) => {
                let moved: Vec<_> = tree.extract_if(.., |path, _| path.starts_with(from)).collect();
                let renamed = |path: PathBuf| to.iter().chain(path.strip_prefix(from).unwrap()).collect();
                tree.extend(moved.into_iter().map(|(path, entry)| (renamed(path), entry)));
            }
        }
    }

    fn is_in(&self, parent: &Path) -> bool {
        let (Change::Create(dir, _) | Change::Remove(dir) | Change::Rename(_, dir)) = self;
        dir.parent() == Some(parent)
    }
}

/// Each directory is a simulated disk. A power loss keeps any of the changes to the tree that were not synced. It has no snapshots.
pub(super) struct SimVolume {
    steps: Arc<Steps>,
    tree: RefCell<Tree>,
    durable: RefCell<Tree>,
    unsynced: RefCell<Vec<Change>>,
    random: RefCell<Random>,
    capacity: Cell<u64>,
    capacity_of_new: Cell<u64>,
}

impl SimVolume {
    pub(super) fn new(roots: &[&str], seed: u64) -> SimVolume {
        let volume = SimVolume {
            steps: Arc::new(Steps { taken: 0.into(), limit: u64::MAX.into() }),
            tree: RefCell::default(),
            durable: RefCell::default(),
            unsynced: RefCell::default(),
            random: RefCell::new(Random::new(seed)),
            capacity: Cell::new(1 << 30),
            capacity_of_new: Cell::new(1 << 30),
        };
        roots.iter().for_each(|root| volume.create(Path::new(root)).unwrap());
        volume.sync(Path::new("/")).unwrap();
        volume
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps.taken.load(Ordering::Relaxed)
    }

    pub(super) fn crash_after(&self, steps: Option<u64>) {
        self.steps.limit.store(steps.map_or(u64::MAX, |steps| self.steps() + steps), Ordering::Relaxed);
    }

    pub(super) fn is_crash(panic: &(dyn Any + Send)) -> bool {
        panic.is::<Crash>()
    }

    pub(super) fn device(&self, dir: &Path) -> SimDevice {
        let found = self.tree.borrow().get(&self.followed(dir)).and_then(Entry::device).cloned();
        found.unwrap_or_else(|| panic!("{} is missing", dir.display()))
    }

    fn followed(&self, path: &Path) -> PathBuf {
        self.read_link(path).unwrap_or_else(|| path.to_owned())
    }

    /// What each drive reports as free.
    pub(super) fn set_capacity(&self, bytes: u64) {
        self.capacity.set(bytes);
    }

    pub(super) fn set_capacity_of_new(&self, bytes: u64) {
        self.capacity_of_new.set(bytes);
    }

    pub(super) fn lose_power(&self) {
        let (mut durable, mut random) = (self.durable.borrow_mut(), self.random.borrow_mut());
        let kept = self.unsynced.take().into_iter().filter(|_| random.next_u64().is_multiple_of(2));
        kept.for_each(|change| change.apply(&mut durable));
        let parents = durable.clone();
        durable
            .retain(|dir, _| dir.parent().is_some_and(|it| it == Path::new("/") || parents.contains_key(it)));
        durable.values().filter_map(Entry::device).for_each(SimDevice::power_loss);
        self.tree.replace(durable.clone());
    }

    fn change(&self, change: Change) -> Result<(), CoresError> {
        self.steps.take();
        change.apply(&mut self.tree.borrow_mut());
        self.unsynced.borrow_mut().push(change);
        Ok(())
    }
}

impl Volume for SimVolume {
    type Disk = MortalDisk;

    fn open(&self, dir: &Path) -> Result<MortalDisk, CoresError> {
        Ok(MortalDisk(self.device(dir).open().unwrap(), self.steps.clone()))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, CoresError> {
        let tree = self.tree.borrow();
        let children = tree.keys().filter(|path| path.parent() == Some(dir));
        Ok(children.map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect())
    }

    fn site(&self, path: &Path) -> Site {
        match self.tree.borrow().get(path) {
            None => Site::Missing,
            Some(Entry::Directory(_)) => Site::Here,
            Some(Entry::Link(target)) => {
                drive_of(target).map_or(Site::Linked, |it| Site::Drive(it.to_owned()))
            }
        }
    }

    fn space(&self, _: &Path) -> Result<(u64, u64), CoresError> {
        Ok((self.capacity.get(), self.capacity.get()))
    }

    fn token(&self) -> u64 {
        self.random.borrow_mut().next_u64()
    }

    fn link(&self, target: &Path, path: &Path) -> Result<(), CoresError> {
        assert_eq!(self.site(path), Site::Missing);
        self.change(Change::Create(path.to_owned(), Entry::Link(target.to_owned())))
    }

    fn read_link(&self, path: &Path) -> Option<PathBuf> {
        if let Entry::Link(target) = self.tree.borrow().get(path)? { Some(target.clone()) } else { None }
    }

    fn claim(&self, _: &Path, _: &Path) -> Result<(), CoresError> {
        Ok(())
    }

    /// The volume has only one data directory.
    fn owns(&self, _: &Path, _: &Path) -> bool {
        true
    }

    fn movable_bytes(&self, dir: &Path) -> Result<u64, CoresError> {
        Ok(self.device(dir).list().iter().map(|(_, bytes)| bytes).sum())
    }

    /// A crash in between leaves some files missing.
    fn copy(&self, from: &Path, to: &Path) -> Result<(), CoresError> {
        let (whole, to) = (self.device(from), self.followed(to));
        let files = whole.list();
        for copied in 0..=files.len() {
            self.steps.take();
            let copy = whole.copy(self.token());
            files[copied..].iter().for_each(|(name, _)| _ = copy.remove(name));
            for tree in [&self.tree, &self.durable] {
                tree.borrow_mut().entry(to.clone()).and_modify(|it| *it = Entry::Directory(copy.clone()));
            }
            for change in self.unsynced.borrow_mut().iter_mut() {
                if matches!(change, Change::Create(dir, _) if *dir == to) {
                    *change = Change::Create(to.clone(), Entry::Directory(copy.clone()));
                }
            }
        }
        Ok(())
    }

    fn create(&self, dir: &Path) -> Result<(), CoresError> {
        assert!(!self.tree.borrow().contains_key(dir), "{} exists", dir.display());
        let options = SimOptions {
            seed: self.random.borrow_mut().next_u64(),
            capacity_bytes: self.capacity_of_new.get(),
        };
        self.change(Change::Create(dir.to_owned(), Entry::Directory(SimDisk::new(options).device())))
    }

    fn remove(&self, dir: &Path) -> Result<(), CoresError> {
        self.list(dir)?.iter().try_for_each(|name| self.remove(&dir.join(name)))?;
        let device = self.tree.borrow().get(dir).and_then(Entry::device).cloned();
        for (device, (name, _)) in
            device.iter().flat_map(|it| it.list().into_iter().map(move |file| (it, file)))
        {
            self.steps.take();
            device.remove(&name);
        }
        self.change(Change::Remove(dir.to_owned()))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), CoresError> {
        assert!(self.tree.borrow().contains_key(from) && !self.tree.borrow().contains_key(to));
        self.change(Change::Rename(from.to_owned(), to.to_owned()))
    }

    fn sync(&self, dir: &Path) -> Result<(), CoresError> {
        self.steps.take();
        let mut unsynced = self.unsynced.borrow_mut();
        unsynced
            .extract_if(.., |change| change.is_in(dir))
            .for_each(|change| change.apply(&mut self.durable.borrow_mut()));
        Ok(())
    }

    fn snapshots(&self, _: &Path) -> Result<Vec<Verified>, CoresError> {
        Ok(Vec::new())
    }

    fn deal_out(&self, _: &[Verified], _: &dyn Fn(GroupId) -> PathBuf) -> Result<(), CoresError> {
        Ok(())
    }
}

/// Each operation is a step.
pub(super) struct MortalDisk(SimDisk, Arc<Steps>);

impl Buggify for MortalDisk {}

impl Disk for MortalDisk {
    fn submit(&mut self, token: Token, op: Op) {
        self.1.take();
        self.0.submit(token, op);
    }
    fn poll(&mut self, completions: &mut Vec<Completion>) {
        self.0.poll(completions);
    }
    fn wait(&mut self, completions: &mut Vec<Completion>) {
        self.0.wait(completions);
    }
    fn buffer(&mut self, len: usize) -> Buffer {
        self.0.buffer(len)
    }
    fn recycle(&mut self, buffer: Buffer) {
        self.0.recycle(buffer);
    }
    fn free_bytes(&mut self) -> u64 {
        self.0.free_bytes()
    }
    fn total_bytes(&mut self) -> u64 {
        self.0.total_bytes()
    }
    fn describe(&self) -> String {
        self.0.describe()
    }
    fn root(&self) -> String {
        self.0.root()
    }
    fn exchange(&mut self, first: &str, second: &str) -> Result<(), DiskError> {
        self.1.take();
        self.0.exchange(first, second)
    }
}

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A store with only the engine's records. It keeps their state after each commit since the last sync.
#[derive(Clone)]
pub(super) struct Records(Arc<Mutex<Vec<Rows>>>, Arc<Steps>);

impl Records {
    pub(super) fn new(volume: &SimVolume) -> Records {
        Records(Arc::new(Mutex::new(vec![Rows::new()])), volume.steps.clone())
    }

    pub(super) fn lose_power(&self) {
        let mut states = self.0.lock().unwrap();
        let kept = self.1.taken.load(Ordering::Relaxed) as usize % states.len();
        *states = vec![states.swap_remove(kept)];
    }

    /// The engine contains a store's panics, so a dead process only fails here.
    fn step(&self) -> DiskResult<std::sync::MutexGuard<'_, Vec<Rows>>> {
        if self.1.is_dead() { Err(DEAD.into()) } else { Ok(self.0.lock().unwrap()) }
    }
}

pub(super) const DEAD: &str = "the process has died";

impl DiskMachine for Records {
    type Group = ();

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        Ok(self
            .step()?
            .last()
            .unwrap()
            .clone()
            .into_iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .collect())
    }
    fn commit(&self, _: &mut [&mut ()], records: &[RecordWrite]) -> DiskResult<()> {
        let mut states = self.step()?;
        let mut rows = states.last().unwrap().clone();
        for (key, value) in records.iter().cloned() {
            rows.remove(&key);
            rows.extend(value.map(|value| (key, value)));
        }
        states.push(rows);
        Ok(())
    }
    fn sync(&self) -> DiskResult<()> {
        let mut states = self.step()?;
        *states = Vec::from_iter(states.pop());
        Ok(())
    }
    fn open(&self, _: GroupId) -> DiskResult<()> {
        unreachable!()
    }
    fn apply(&self, (): &mut (), _: &[ApplyEntry<'_>], _: &mut Replies) -> DiskResult<()> {
        unreachable!()
    }
    fn query(&self, (): &(), _: &[u8], _: &mut Vec<u8>) -> DiskResult<()> {
        unreachable!()
    }
    fn snapshot(&self, (): &()) -> DiskResult<SnapshotStream> {
        unreachable!()
    }
    fn load(&self, (): &mut (), _: &[u8]) -> DiskResult<usize> {
        unreachable!()
    }
    fn destroy(&self, _: GroupId) -> DiskResult<()> {
        unreachable!()
    }
}
