//! Opening a core: load the snapshots, replay the log on top of them, and create the groups.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use logdrive_shard::{Config as ShardConfig, GroupId, Moment};
use logdrive_wal::{Disk, ErasedDisk};

use crate::activities::apply::crashes::stop_after_crashes;
use crate::activities::lifecycle::forget::retain_tombstones;
use crate::activities::lifecycle::slots::register_alone;
use crate::activities::splits::seeds::add_seed;
use crate::api::StateMachine;
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::OpenError;
use crate::base::options::{CoreOptions, Disks};
use crate::consensus::discard::discard_reserved;
use crate::inner::Inner;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::OnDisk;
use crate::owners::apply::disk::front::DiskFront;
use crate::owners::apply::disk::worker::record::Record;
use crate::owners::apply::disk::worker::store::DiskStore;
use crate::owners::backup::Backups;
use crate::owners::dynamic::Dynamic;
use crate::owners::feeds::Feeds;
use crate::owners::lifecycle::forgetting::Retention;
use crate::owners::log::promise::Promises;
use crate::owners::machine::crash_marker::CrashMarker;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::recovery::{Recovered, recover};
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::schedule::Triggers;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;
use crate::state::Core;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Loads the snapshots into `machine`, replays the entries that are known to be committed, and creates the groups. Blocks on the
    /// disks. `progress` is called with the bytes done and the total, first for the snapshots and then for the log.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        machine: M,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        let guard = PanicGuard::new(None, CrashMarker::default());
        Core::open_on(now, options, disks, (ErasedMachine::erase(machine), guard), None, progress)
    }

    /// Like [`Core::open`], but with a factory for state machines. A panic in [`StateMachine::apply`] then stops only the group
    /// concerned, and the others continue on a new state machine. With [`Core::open`], such a panic propagates out of
    /// [`Core::turn`].
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open_with(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        make: Box<dyn FnMut() -> M>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        Core::open_with_marker(now, options, disks, make, CrashMarker::default(), progress)
    }

    /// Like [`Core::open_with`], and an entry that keeps killing the process stops only its group too. For a machine on disk, see
    /// [`DiskStore::with_marker`](super::DiskStore::with_marker).
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open_with_marker(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        mut make: Box<dyn FnMut() -> M>,
        marker: CrashMarker,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        let mut make: Box<dyn FnMut() -> ErasedMachine> = Box::new(move || ErasedMachine::erase(make()));
        let machine = make();
        Core::open_on(now, options, disks, (machine, PanicGuard::new(Some(make), marker)), None, progress)
    }

    /// Like [`Core::open`], for a machine on disk. `wrap` makes the core's `M` from the stand-in; `|front| front` will do.
    ///
    /// The caller must run the jobs from [`Core::take_disk_jobs`], and pass them to [`Core::complete_disk_job`].
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open_on_disk(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        store: DiskStore,
        wrap: fn(DiskFront) -> M,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        let marker = store.marker().clone();
        let (disk, records) = OnDisk::open(now, &options, store)?;
        let machine = (ErasedMachine::erase(wrap(disk.front())), PanicGuard::new(None, marker));
        let mut core = Core::open_on(now, options, disks, machine, Some((disk, &records)), progress)?;
        core.inner.store_handler().start_all_on_disk(&records);
        Ok(core)
    }

    fn open_on(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        machine: (ErasedMachine, PanicGuard),
        on_disk: Option<(OnDisk, &BTreeMap<GroupId, Record>)>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        // SAFETY: the disks end up in a `Core<D, M>`, or are dropped.
        let disks = unsafe {
            Disks { log: ErasedDisk::erase(disks.log), snapshots: ErasedDisk::erase(disks.snapshots) }
        };
        let inner = open(now, options, disks, machine, on_disk, progress)?;
        Ok(Core { inner, types: PhantomData })
    }
}

fn open(
    now: Moment,
    options: CoreOptions,
    disks: Disks<ErasedDisk>,
    (machine, mut guard): (ErasedMachine, PanicGuard),
    on_disk: Option<(OnDisk, &BTreeMap<GroupId, Record>)>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Inner, OpenError> {
    let mut settings = options.settings.clone().checked()?;
    let (disk, records) = on_disk.unzip();
    let backend = Backend::new(disk);
    let machine = (machine, records, backend.hands_data_over());
    let Recovered {
        groups,
        log,
        store,
        replayed,
        machine,
        sessions,
        promised,
        applied,
        has_panicked,
        seeds,
        loaded,
        peaks,
        cancelled,
        departures,
        has_unknown_losses,
    } = recover(now, &options, &mut settings, disks, machine, &mut guard, progress)?;
    let config = settings.shard.clone();
    let promises = Promises::new(now, &config, promised);
    // Groups do not vote while a promise from an earlier run may last, whatever the current settings are.
    let election_base = Promises::of_earlier_runs(&config, promised);
    let earlier = ShardConfig { election_base, ..config.clone() };

    let triggers =
        Triggers::new(&options.settings.snapshots, &settings.snapshots, log.wal().entry_bytes_max());
    let snapshots = Snapshots::new(store, replayed.len(), options.seed, &settings, triggers);
    let dynamic = Dynamic::new(options.node, groups.table().configured(), has_unknown_losses);
    let mut inner = Inner {
        parts: Parts::new(now, &options, settings, groups, log, promises, dynamic),
        rafts: Rafts::new(replayed.len(), config, options.seed),
        scratch: Scratch::default(),
        machine,
        machine_has_work: false,
        backend,
        sessions,
        guard,
        snapshots,
        feeds: Feeds::default(),
        backups: Backups::new(options.seed),
    };
    inner.parts.refuses_feeds =
        inner.backend.disk.as_ref().is_some_and(|disk| disk.store.settings().refuses_feeds);
    inner.parts.counters.applied = applied;
    for (slot, group) in (0..).zip(replayed) {
        if inner.parts.groups.table().is_dynamic(slot) {
            inner.lifecycle_handler().init_dynamic_slot(slot);
        }
        if !inner.parts.groups.table().is_free(slot) {
            inner.lifecycle_handler().start_group(slot, group, &earlier)?;
        }
    }
    inner.parts.rehoming.departures = departures;
    register_alone(&mut inner.parts, &inner.rafts, &inner.machine);
    retain_tombstones(&mut inner.parts, Retention::default());
    inner.snapshot_handler().note_sizes(&loaded, &peaks);
    seeds.into_iter().for_each(|(parent, seed)| add_seed(&mut inner.parts, parent, seed));
    cancelled
        .into_iter()
        .for_each(|reservation| discard_reserved(&mut inner.parts, &mut inner.rafts, reservation));
    inner.parts.promises.persist(&mut inner.parts.log, now);
    if has_panicked {
        inner.guard.note_panic();
        inner.install_handler().rebuild_states();
    }
    stop_after_crashes(&mut inner.parts, &inner.rafts, &mut inner.guard);
    inner.compare_handler().follow_differences();
    Ok(inner)
}
