//! The disks of one core.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use logdrive_wal::{DiskBackend, DurableWrites, Ledger, RingDisk, RingError, RingOptions, SharedDrive};

use crate::api::CoreSettings;
use crate::core::Disks;
use crate::runtime::base::drives::device;
use crate::runtime::shared::node::Node;

/// The files that they should have.
pub(crate) type Ledgers = Disks<Arc<Ledger>>;

/// Opens the disks of a core's log and snapshots.
pub(super) fn open_disks(
    node: &Node,
    dirs: &Disks<PathBuf>,
    backend: DiskBackend,
    locked_bytes: u64,
) -> Result<(Disks<RingDisk>, Ledgers), RingError> {
    let durable_writes = node.settings.runtime.durable_writes;
    let mut log = RingDisk::open_within(
        &dirs.log,
        RingOptions { durable_writes, ..RingOptions::default() },
        backend,
        locked_bytes,
    )?;
    // Occasional large files need no registered buffers. Probing the disk is pointless too: files are
    // synced as a whole, and nothing waits for a single chunk.
    let (durable_writes, background) = (DurableWrites::Dsync, true);
    let options =
        RingOptions { buffers: 0, queue_entries: 64, durable_writes, background, ..RingOptions::default() };
    let mut snapshots = RingDisk::open_with(&dirs.snapshots, options, backend)?;
    if [&log, &snapshots].iter().any(|disk| disk.backend() == DiskBackend::Threads) {
        node.uses_disk_threads.store(true, Ordering::Relaxed);
    }
    let ledgers = Disks { log: log.keep_ledger()?, snapshots: snapshots.keep_ledger()? };
    Ok((Disks { log, snapshots }, ledgers))
}

/// By core, what its log shares with the others on its file system.
pub(super) fn shared_drives(dirs: &[Disks<PathBuf>]) -> Vec<SharedDrive> {
    let devices: Vec<_> = dirs.iter().map(|dirs| device(&dirs.log)).collect();
    let logs_on = |own| devices.iter().filter(|other| *other == own).count() as u32;
    let drives = BTreeMap::from_iter(devices.iter().map(|own| (own, SharedDrive::new(logs_on(own)))));
    devices.iter().map(|own| drives[own].clone()).collect()
}

/// The settings of a core whose log may have a budget of its own.
pub(super) fn with_budget(settings: &CoreSettings, budget_bytes: Option<&u64>) -> CoreSettings {
    let mut settings = settings.clone();
    settings.wal.budget_bytes = *budget_bytes.unwrap_or(&settings.wal.budget_bytes);
    settings
}
