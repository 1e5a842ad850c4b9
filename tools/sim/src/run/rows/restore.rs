//! Replaces all nodes with those of a new cluster, from any backup of the run.

use std::error::Error;
use std::path::Path;

use logdrive::runtime::{NodeSettings, PeerAddress, RestoreOptions, restore_core};
use logdrive_wal::{Disk, DiskError, Done, Op, OpenMode, SimDevice, Token};

use super::client::Client;
use super::rules;
use super::sequel::go_on;
use crate::check::{CheckResult, Violation, ensure};
use crate::cluster::disaster::Disaster;
use crate::cluster::disk::WatchedDisk;
use crate::faults::backups::wipe_node;
use crate::random::{RandomPurpose, stream};
use crate::run::backups::Backups;
use crate::run::heal::heal;
use crate::world::state::World;

/// Restores a backup if the plan says so, and any was completed.
pub(crate) fn maybe_restore(world: &mut World, backups: &Backups) -> CheckResult {
    let Some(dir) = backups.path().filter(|_| world.plan().has_restore() && !backups.taken.is_empty()) else {
        return Ok(());
    };
    let mut random = stream(world.plan().seed, RandomPurpose::Heal, 2);
    let (number, least) = backups.taken[random.below(backups.taken.len() as u64) as usize];
    let mut options = RestoreOptions::default();
    options.backup = Some(number);
    let has_rules = rules::prepare_restore(world, &dir, &mut options)?;
    options.replicas = Some(world.nodes().min(3));
    world.keep_observers(|observer| ["terms", "bounds"].contains(&observer.name()));
    world.cluster.disaster = Disaster { keeps_catalog: true, is_restored: true, ..Disaster::default() };
    (0..world.nodes()).try_for_each(|node| wipe_node(world, node))?;
    world.cluster.place_restored();
    let level = world.plan().recovery_level();
    for node in 0..world.nodes() {
        restore_node(world, node, &dir, &options)
            .map_err(|error| Violation::new("a backup can be restored", format!("{error:?}")))?;
        let node = &mut world.cluster.nodes[node];
        (node.has_lost_data, node.level) = (false, level);
    }
    heal(world)?;
    let served = Client::new(world)?.versions(world)?;
    let is_whole = served.iter().zip(least).all(|(served, least)| *served >= least);
    ensure(is_whole, "a restore has the rows from before its backup", || {
        format!("backup {number} began at the versions {least:?}, and has {served:?}")
    })?;
    world.mark("rows: restored", true);
    rules::check_restored(world, has_rules)?;
    go_on(world, served, &mut random)
}

fn restore_node(
    world: &World,
    node: usize,
    backups: &Path,
    options: &RestoreOptions,
) -> Result<(), Box<dyn Error>> {
    let (cluster, dir) = (&world.cluster, tempfile::tempdir()?);
    let address = |node| PeerAddress { node, peer: String::new(), client: String::new() };
    let (id, nodes) = (cluster.nodes[node].id, cluster.nodes.iter().map(|it| address(it.id)).collect());
    let mut settings =
        NodeSettings::new(cluster.disaster.cluster_id(), id, dir.path(), ([0; 4], 0).into(), nodes, 1);
    (settings.cores, settings.core) = (world.plan().cores_of(node) as u16, world.setup.settings.clone());
    for core in &cluster.cores[cluster.nodes[node].cores.clone()] {
        let log = WatchedDisk::new(core.device.open()?, None);
        let snapshots = restore_core(&settings, backups, options, core.id, log)?;
        let mut files = snapshots.read_dir()?.collect::<Result<Vec<_>, _>>()?;
        files.sort_by_key(|file| file.file_name());
        for file in files {
            put_file(&core.snapshots, &file.file_name().to_string_lossy(), &std::fs::read(file.path())?)?;
        }
    }
    Ok(())
}

fn put_file(device: &SimDevice, name: &str, bytes: &[u8]) -> Result<(), DiskError> {
    let (mut disk, len) = (device.open()?, bytes.len().next_multiple_of(4096));
    let buffer = disk.buffer(len);
    let mut run = |op| {
        let mut completions = Vec::new();
        disk.submit(Token(0), op);
        disk.wait(&mut completions);
        completions.remove(0).result
    };
    if let Done::Opened { file, .. } = run(Op::Open { name: name.to_owned(), mode: OpenMode::CreateNew })? {
        run(Op::Write { file, offset: 0, buffer, len: len as u32, durable: true })?;
    }
    device.overwrite(name, 0, bytes);
    device.truncate(name, bytes.len() as u64);
    run(Op::SyncDir).map(drop)
}
