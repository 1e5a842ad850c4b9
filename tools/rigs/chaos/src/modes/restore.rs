//! Restores backups into new clusters, and checks that each is a consistent cut.

use anyhow::Result;

use crate::cluster::Cluster;
use crate::faults::delete_filler;
use crate::operator::{BACKUPS, Backup};
use crate::options::{Mode, Options, Store};
use crate::report::require;
use crate::workloads::{Load, wait_for_service};

/// Restores the last backup, and an earlier one if there is any. `original` has been shut down.
pub(super) fn check_backups(mut original: Cluster, backups: &[Backup], load: &Load) -> Result<()> {
    let Some((last, earlier)) = backups.split_last() else { return Ok(()) };
    require("backups", original.admin.run_offline(&format!("backup verify {BACKUPS}"))?.success());
    original.hosts.clear();
    // A restored cluster begins with elections, which must neither take long nor count as errors.
    let mut options = Options { mode: Mode::Faults, automatic: false, ..original.options.clone() };
    // Groups with a majority on disk can outgrow the memory of a node.
    if options.store == Store::Mixed && options.faults.iter().any(|fault| fault.fills_memory()) {
        options.store = Store::Disk;
    }
    let options: &'static Options = Box::leak(Box::new(options));
    for (id, backup) in (2..).zip(original.rng.choice(earlier).into_iter().chain([last])) {
        let mut cluster = Cluster::prepare(options, original.sandbox, id, id as u32)?;
        let restored = restore(&mut cluster, backup, load);
        require("backups", restored.map_err(|error| error.context(format!("backup {}", backup.number))));
        cluster.shut_down();
    }
    Ok(())
}

fn restore(cluster: &mut Cluster, backup: &Backup, load: &Load) -> Result<()> {
    cluster.restore(&format!("{BACKUPS} --backup {}", backup.number))?;
    let (time, mut client) = (cluster.options.long_patience(), cluster.client("restored"));
    cluster.wait_for_cores(time);
    let writes: usize =
        load.each(|workload| workload.check_restored(&mut client, &backup.during))?.iter().sum();
    // A backup of full nodes fills the new ones.
    if cluster.options.faults.iter().any(|fault| fault.fills_memory()) {
        cluster.compare_digests(&format!("backup {} before any deletes", backup.number));
        delete_filler(&mut client)?;
    }
    wait_for_service(&mut client, time)?;
    cluster.compare_digests(&format!(
        "backup {} is a consistent cut with {writes} checked writes",
        backup.number
    ));
    Ok(())
}
