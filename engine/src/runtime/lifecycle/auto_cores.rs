//! Opens the data directory with as many cores as the machine and the directory allow.

use logdrive_wal::DiskBackend;

use super::checks::check_machine;
use super::pinning::{available_cores, pinned_cpus};
use super::start_options::StartOptions;
use crate::core::DiskStore;
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;
use crate::runtime::identity::open::{OpenedNode, open};

/// The settings with the number of cores that a start tries first.
pub(super) fn follow_machine(settings: NodeSettings, options: &StartOptions) -> NodeSettings {
    let cores = if options.auto_cores { available_cores(settings.pin_from) } else { settings.cores };
    NodeSettings { cores, ..settings }
}

/// Checks the machine, and opens the directory. `settings` get the number of cores that it has then.
pub(super) fn check_and_open(
    settings: &mut NodeSettings,
    options: &StartOptions,
    store: Option<DiskStore>,
) -> Result<(DiskBackend, OpenedNode), StartError> {
    let attempt = |settings: &NodeSettings| {
        Ok((
            check_machine(settings, options)?,
            open(settings, &options.directories, options.from_copies.clone(), store.clone(), &options.build)?,
        ))
    };
    attempt(settings).or_else(|error: StartError| {
        let Some(cores) = error.recorded_cores().filter(|_| options.auto_cores) else { return Err(error) };
        tracing::warn!(%error, cores, "keeping the data directory's number of cores");
        settings.cores = cores;
        settings.pin_from = settings.pin_from.filter(|first| pinned_cpus(*first, cores).is_ok());
        attempt(settings)
    })
}
